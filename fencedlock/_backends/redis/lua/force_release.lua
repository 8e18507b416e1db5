-- Ends the hold with this token by force. The next holder learns that the lock was abandoned.
--
-- KEYS: see keys.lua
-- ARGV: 1 token, 2 channels (see queue.lua)
-- Replies: forced | lost | shared (the name is a shared lock, so the client needs shared_lock.lua)
-- The token makes the request safe to repeat: a duplicate never ends the next holder's hold.
--@include keys
local stored_format = call('HGET', lock, 'format')
--@include format
--@include now
--@include lease
--@include grant
--@include hand_off
local was = read_lock()
if was.left_ms == 0 or was.token ~= ARGV[1] then
  return answer(was.kind and 'shared' or 'lost')
end
was.abandoned = '1'
retain(retention_ms(was.issued)) -- a kept lock has the short TTL
hand_off(was, ARGV[2])
settle(was)
return answer('forced')
