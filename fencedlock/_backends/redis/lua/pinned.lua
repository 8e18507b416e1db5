-- Surrounds each script that writes, on a server that evicts the keys that have a TTL. It removes
-- the TTL of the lock's hash while the hash names a holder. A kept lock has nobody to release it,
-- so it keeps its TTL.
--
-- KEYS: see keys.lua
local reply = (function()
--@script
end)()
if type(reply) == 'table' and reply.err then
  return reply
end
local owner, summary = unpack(redis.call('HMGET', KEYS[1], 'owner', 'summary'))
if owner and owner ~= 'kept' or summary and string.find(summary, '^%d+ %d+ [1-9]') then
  redis.pcall('PERSIST', KEYS[1])
elseif redis.call('PTTL', KEYS[1]) == -1 then
  local call = redis.call
--@include now
--@include unpin
  unpin(KEYS[1])
end
return reply
