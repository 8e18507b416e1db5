-- Signs the data with the server's run, and finds out whether any of it is from another run.
--
-- KEYS: 1 a hash whose field 'run' is the latest signature. 'earlier' is set if there was another.
--       2 the high-water mark, whose field 'at' is the time of a release (see high_water.lua)
-- ARGV: 1 run_id, 2 started_us
-- Returns: 1 if the server has data from another run, otherwise 0
local run, earlier = unpack(redis.call('HMGET', KEYS[1], 'run', 'earlier'))
local released_at = tonumber(redis.call('HGET', KEYS[2], 'at'))
earlier = earlier or run and run ~= ARGV[1] or released_at and released_at < tonumber(ARGV[2])
if run ~= ARGV[1] or redis.call('PTTL', KEYS[1]) < @mark_ms@ - 86400000 then
  redis.pcall('HSET', KEYS[1], 'run', ARGV[1]) -- A full server refuses this.
  if earlier then
    redis.pcall('HSET', KEYS[1], 'earlier', '1')
  end
  redis.pcall('PEXPIRE', KEYS[1], '@mark_ms@')
end
return earlier and 1 or 0
