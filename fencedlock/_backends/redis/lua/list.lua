-- Scans a part of the server's keys for locks that currently have a holder or a waiter. The
-- filtering happens on the server, because the server remembers far more locks than are in use.
--
-- KEYS: none
-- ARGV: 1 cursor of SCAN, 2 pattern, 3 number of keys to scan
-- Returns: {next cursor, key, key, ...}, each the key of a lock's hash or queue
--@include keys
--@include now
--@include lease
local found = call('SCAN', ARGV[1], 'MATCH', ARGV[2], 'COUNT', ARGV[3])
local used = { found[1] }
for _, key in ipairs(found[2]) do
  -- A released lock has two fields, and counting them takes half as long as reading any.
  if string.sub(key, -1) == '}' and redis.pcall('HLEN', key) ~= 2 then
    local held = redis.pcall('HMGET', key, 'owner', 'token', 'holder', 'beat', 'summary', 'format')
    -- A lock in a newer format may be in use, and inspect.lua reports the error.
    local is_newer = held[6] and held[6] ~= '1'
    -- A script can't read a key of a slot that this node is still importing.
    local is_moving = held.err and string.find(held.err, 'non local key')
    if is_newer or is_moving or held[1] and left_of_lease(held[2], held[3], held[4]) > 0
      or held[5] and string.find(held[5], '^%d+ %d+ [1-9]') then
      used[#used + 1] = key
    end
  elseif string.sub(key, -7) == '}:queue' then
    used[#used + 1] = key
  end
end
return used
