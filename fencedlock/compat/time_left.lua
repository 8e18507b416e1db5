-- Returns the remaining time of another library's lock, and optionally renews that lock.
--
-- KEYS: 1 the key of the lock
-- ARGV: 1 the value that the holder wrote, 2 the minimum time that must remain, in ms, or 0
-- Returns: the remaining ms, or -1 if the key does not expire, or -2 if the key has another value
if redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return -2
end
local left_ms = redis.call('PTTL', KEYS[1])
if left_ms >= 0 and left_ms < tonumber(ARGV[2]) then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  return tonumber(ARGV[2])
end
return left_ms
