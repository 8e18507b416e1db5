-- Ends the script if a newer version of fencedlock has converted the lock. Include this file before
-- the first write, after reading the field 'format' of the lock's hash into stored_format.
if stored_format and stored_format ~= '1' then
  return redis.error_reply('LOCKFORMAT ' .. stored_format)
end
