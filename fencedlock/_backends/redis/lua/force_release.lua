-- Takes the lock from the hold with this token. The next holder learns that it was abandoned.
--
-- KEYS: see keys.lua
-- ARGV: 1 token, 2 channels (see hand_off.lua)
-- Answers: forced | lost | pool (shared_lock.lua has to do it)
-- The token makes it safe to repeat the call: a copy never takes the lock from the next holder.
--@include keys
--@include now
--@include lease
--@include grant
--@include hand_off
local was = read_lock()
if was.left_ms == 0 or was.token ~= ARGV[1] then
  return answer(was.kind and 'pool' or 'lost')
end
was.abandoned = '1'
hand_off(was, ARGV[2])
settle(was)
return answer('forced')
