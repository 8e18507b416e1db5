-- Finds out whether the server has had an earlier run, and records that for the other clients.
--
-- KEYS: 1 a hash whose field 'run' names a run that has followed another
--       2 the high-water mark, whose field 'at' is the time of a release (see high_water.lua)
-- ARGV: 1 run_id, 2 '1' if the client has seen an earlier run, 3 started_us, 4 pause_ms
-- Returns: 1 if there was an earlier run, otherwise 0
local released_at = tonumber(redis.call('HGET', KEYS[2], 'at'))
if ARGV[2] == '1' or released_at and released_at < tonumber(ARGV[3]) then
  redis.pcall('HSET', KEYS[1], 'run', ARGV[1]) -- A full server refuses this.
  if redis.call('PTTL', KEYS[1]) < tonumber(ARGV[4]) then
    redis.pcall('PEXPIRE', KEYS[1], ARGV[4])
  end
  return 1
end
return redis.call('HGET', KEYS[1], 'run') == ARGV[1] and 1 or 0
