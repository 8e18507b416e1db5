-- Tells the other clients that the server has had an earlier run, or finds out if one has told so.
--
-- KEYS: 1 a hash whose field 'run' names a run that has followed another
-- ARGV: 1 run_id, 2 '1' if the client knows of an earlier run, 3 pause_ms
-- Returns: 1 if there was an earlier run, otherwise 0
if ARGV[2] == '1' then
  redis.pcall('HSET', KEYS[1], 'run', ARGV[1]) -- A full server refuses this.
  if redis.call('PTTL', KEYS[1]) < tonumber(ARGV[3]) then
    redis.pcall('PEXPIRE', KEYS[1], ARGV[3])
  end
  return 1
end
return redis.call('HGET', KEYS[1], 'run') == ARGV[1] and 1 or 0
