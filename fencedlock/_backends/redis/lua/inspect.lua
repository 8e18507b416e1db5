-- Reports the state of one lock.
--
-- KEYS: see keys.lua
-- ARGV: none, or any one to leave the queue out
-- Returns: {owner, holder, token, count, remaining_ms, issued, ahead_us,
--           {claim, remaining_ms, holder, claim, ...}}
-- A text that is not there is ''. The inner list has three entries for each living waiter.
--@include keys
--@include now
--@include lease
--@include grant
--@include hand_off
local was = read_lock()
local holder, count = unpack(call('HMGET', lock, 'holder', 'count'))
if was.kind then
  return { was.kind } -- shared_lock.lua knows more
end
local line = ARGV[1] and {} or living_waiters()
if was.left_ms == 0 then
  return { '', '', '', '0', 0, was.token or '', string.format('%.0f', was.ahead_us), line }
end
return {
  was.owner, holder or '', was.token, count or '1', was.left_ms, was.token, string.format('%.0f', was.ahead_us),
  line,
}
