-- Issues a fencing token to the holder of another library's lock.
--
-- KEYS: 1 the key of the lock, 2 the key that stores the last token (omitted if it cannot be used)
-- ARGV: 1 the value that the holder wrote,
--       2 how long the last token is stored after the clock has reached it, in ms
-- Returns: the token, or 0 if the lock's key has another value
-- Tokens are times in µs, like those of native locks, so they increase even if the server loses its
-- data. The stored token keeps them increasing if the server's clock is set back.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return 0
end
local time = redis.call('TIME')
local last = KEYS[2] and tonumber(redis.call('GET', KEYS[2])) or 0
local now_us = time[1] * 1000000 + time[2]
local token = math.max(now_us, last + 1)
if KEYS[2] then
  local ttl_ms = ARGV[2] + math.floor((token - now_us) / 1000)
  -- The numbers are formatted, because Redis 7.2.0 to 7.2.4 would write a round one as 1e+8.
  redis.call('SET', KEYS[2], string.format('%.0f', token), 'PX', string.format('%.0f', ttl_ms))
end
return token
