-- Sets the remaining time of the detached hold with this token, or releases that hold.
--
-- KEYS: see keys.lua
-- ARGV: 1 token, 2 lease_ms (0 releases the hold), 3 channels (see queue.lua)
-- Replies: done | released | lost
-- The token makes the request safe to repeat: a duplicate never changes the next holder's hold.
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
  return answer('released')
end
call('PEXPIRE', lock, retention_ms(was.issued)) -- first, because PEXPIRE is allowed at maxmemory
set_lease(was.token, now, ARGV[2])
if lease_ms < was.left_ms then
  ask_first_to_look(channels)
end
return answer('done')
