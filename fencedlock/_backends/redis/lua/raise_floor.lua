-- Raises the floor, so that all future tokens are greater than this token.
--
-- KEYS: see keys.lua
-- ARGV: 1 token
-- Replies: raised
-- The last issued token does not change, because the gap must not be mistaken for a hold, whether
-- abandoned or released. The script stores how far the floor is ahead of the clock. Tokens
-- therefore still follow the clock, and even a token that was lost with its server is not repeated.
--@include keys
local stored_format = call('HGET', lock, 'format')
--@include format
--@include now
--@include lease
--@include grant
local needed_us = tonumber(ARGV[1]) + 1 - now_us
local was = read_lock()
if needed_us > 0 then
  -- Write even if an earlier copy of this request has done the work: see confirmation.py.
  local ahead_us = math.max(needed_us, was.ahead_us)
  call('HSET', lock, 'ahead', string.format('%.0f', ahead_us), 'more', 'a')
  local highest = math.max(was.issued, now_us + ahead_us)
  set_ttl(math.max(retention_ms(highest), was.left_ms))
end
if was.kind and tonumber(call('HGET', lock, 'readers') or 0) <= tonumber(ARGV[1]) then
  call('HDEL', lock, 'readers') -- later readers must not share this token
end
return answer('raised')
