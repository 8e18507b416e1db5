-- Tells how long the holder of another library's lock still has it, and can renew the lock.
--
-- KEYS: 1 the key of the lock
-- ARGV: 1 the value that the holder wrote, 2 the ms that have to be left at least, or 0
-- Returns: the ms that are left; -1 if the key does not expire; -2 if it has another value
if redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return -2
end
local left_ms = redis.call('PTTL', KEYS[1])
if left_ms >= 0 and left_ms < tonumber(ARGV[2]) then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  return tonumber(ARGV[2])
end
return left_ms
