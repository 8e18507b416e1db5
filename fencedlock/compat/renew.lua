-- Renews another library's lock, but never shortens it or adds an expiry to it.
--
-- KEYS: 1 the key of the lock
-- ARGV: 1 the value that the holder wrote, 2 the minimum time that must remain, in ms
-- Returns: 1, or 0 if the key has another value
if redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return 0
end
local left_ms = redis.call('PTTL', KEYS[1])
if left_ms >= 0 and left_ms < tonumber(ARGV[2]) then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
end
return 1
