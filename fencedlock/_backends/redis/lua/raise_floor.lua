-- Raises the floor, so that no token up to this one is issued any more.
--
-- KEYS: see keys.lua
-- ARGV: 1 token
-- Answers: raised
-- The last token issued does not change, because a gap must be taken neither for a hold that was
-- abandoned nor for one that was released. What is stored is how far the floor is ahead of the
-- clock. So tokens still follow the clock, and even one that was lost with its server is not
-- repeated.
--@include keys
--@include now
--@include lease
--@include grant
local needed_us = tonumber(ARGV[1]) + 1 - now_us
local was = read_lock()
if needed_us > was.ahead_us then
  call('HSET', lock, 'ahead', string.format('%.0f', needed_us), 'more', 'a')
  call('PEXPIRE', lock, math.max(MEMORY_MS, was.left_ms))
end
if was.kind and tonumber(call('HGET', lock, 'readers') or 0) <= tonumber(ARGV[1]) then
  call('HDEL', lock, 'readers') -- later readers must not share this token
end
return answer('raised')
