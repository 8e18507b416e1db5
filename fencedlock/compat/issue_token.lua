-- Issues a fencing token to the holder of another library's lock.
--
-- KEYS: 1 the key of the lock; 2 the key that remembers the last token, unless it can't be used
-- ARGV: 1 the value that the holder wrote, 2 a token that it has from a native lock, or 0,
--       3 for how many ms the last token is remembered
-- Returns: the token, or 0 if the key has another value
-- Tokens are times in µs, like those of native locks. So they rise even if the server loses its
-- data, and the remembered token makes them rise if its clock is set back.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return 0
end
local time = redis.call('TIME')
local last = KEYS[2] and tonumber(redis.call('GET', KEYS[2])) or 0
local token = math.max(time[1] * 1000000 + time[2], last + 1, tonumber(ARGV[2]))
if KEYS[2] then
  -- The number is formatted, because Lua would print one of this size as 1.79e+15.
  redis.call('SET', KEYS[2], string.format('%.0f', token), 'PX', ARGV[3])
end
return token
