-- Reports the state of one lock.
--
-- KEYS: see keys.lua
-- ARGV: none, or one argument with any value to omit the queue
-- Returns: {owner, holder, token, count, remaining_ms, issued, ahead_us,
--           {claim, remaining_ms, holder, claim, ...}, lease_ms}
-- A missing string is returned as ''. The inner list has three entries for each live waiter.
--@include keys
local stored_format = call('HGET', lock, 'format')
--@include format
--@include now
--@include lease
--@include grant
--@include hand_off
local was = read_lock()
local holder, count, beat = unpack(call('HMGET', lock, 'holder', 'count', 'beat'))
if was.kind then
  return { was.kind } -- the client must ask shared_lock.lua for the details
end
local line = ARGV[1] and {} or living_waiters()
if was.left_ms == 0 then
  return { '', '', '', '0', 0, was.token or '', string.format('%.0f', was.ahead_us), line, 0 }
end
return {
  was.owner, holder or '', was.token, count, was.left_ms, was.token,
  string.format('%.0f', was.ahead_us), line, select(2, left_of_lease(was.token, holder, beat)),
}
