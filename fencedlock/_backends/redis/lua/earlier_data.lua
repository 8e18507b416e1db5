-- Signs the data with the server's run, and finds out whether any of it is from another run.
--
-- KEYS: 1 the signature, a hash whose field 'run' is the latest run. 'earlier' is set if there was
--         another.
--       2 the high-water mark, whose field 'at' is the time of a release (see high_water.lua)
--       A node of a cluster gets no keys. Its signature has the first tag whose slot it serves.
-- ARGV: 1 run_id, 2 started_us, 3 the name of the signature without a tag
-- Returns: 1 if the server has data from another run, 0 if not, or -1 if it serves no slot
local key = KEYS[1]
for tag = 0, key and -1 or 1023 do
  if type(redis.pcall('PTTL', ARGV[3] .. ':{' .. tag .. '}')) == 'number' then
    key = ARGV[3] .. ':{' .. tag .. '}'
    break
  end
end
if not key then
  return -1
end
local run, earlier = unpack(redis.call('HMGET', key, 'run', 'earlier'))
local released_at = KEYS[2] and tonumber(redis.call('HGET', KEYS[2], 'at'))
earlier = earlier or run and run ~= ARGV[1] or released_at and released_at < tonumber(ARGV[2])
if run ~= ARGV[1] or redis.call('PTTL', key) < @mark_ms@ - 86400000 then
  redis.pcall('HSET', key, 'run', ARGV[1]) -- A full server refuses this.
  if earlier then
    redis.pcall('HSET', key, 'earlier', '1')
  end
  redis.pcall('PEXPIRE', key, '@mark_ms@')
end
return earlier and 1 or 0
