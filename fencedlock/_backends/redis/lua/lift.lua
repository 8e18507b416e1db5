-- Changes the token of a hold, so that all servers of a quorum agree on the token.
--
-- KEYS: 1 lock (see keys.lua)
-- ARGV: 1 claim, 2 current token, 3 new token
-- Replies: lifted | lost
-- A repeated request gets the same reply. The end of the lease does not change.
--@include keys
--@include now
--@include lease
--@include tokens
local held = call('HMGET', lock, 'owner', 'token', 'holder', 'beat', 'format')
local stored_format = held[5]
--@include format
if held[1] == ARGV[1] and held[2] == ARGV[3] then
  return { ok = 'lifted' }
end
local left_ms = held[1] == ARGV[1] and held[2] == ARGV[2]
  and left_of_lease(held[2], held[3], held[4]) or 0
if left_ms <= 0 then
  return { ok = 'lost' }
end
call('HSET', lock, 'token', ARGV[3], 'beat', ARGV[3] .. ' ' .. now .. ' ' .. left_ms)
retain_if_ahead(ARGV[3])
return { ok = 'lifted' }
