-- Sets the time that is left of the detached hold with this token, or releases that hold.
--
-- KEYS: see keys.lua
-- ARGV: 1 token, 2 lease_ms (0: release it), 3 channels (see hand_off.lua)
-- Answers: done | lost
-- The token makes it safe to repeat the call: a copy never changes the hold of the next holder.
--@include keys
--@include now
--@include lease
--@include grant
--@include hand_off
local was, lease_ms, channels = read_lock(), tonumber(ARGV[2]), ARGV[3]
if was.left_ms == 0 or was.token ~= ARGV[1] or not string.match(was.owner, '^detached:') then
  return answer('lost')
end
if lease_ms == 0 then
  was.abandoned = '0'
  hand_off(was, channels)
  settle(was)
  return answer('done')
end
call('PEXPIRE', lock, MEMORY_MS) -- first, because it is allowed at maxmemory
set_lease(was.token, now, ARGV[2])
if lease_ms < was.left_ms then
  ask_first_to_look(channels)
end
return answer('done')
