-- Scans a part of the server's keys for hashes that pinned.lua has left without a TTL, and whose
-- holders have died. Those get their TTL back.
--
-- KEYS: none
-- ARGV: 1 cursor of SCAN, 2 pattern
-- Returns: the next cursor
local call = redis.call
--@include now
--@include lease
--@include unpin

local function may_be_held(key)
  local owner, token, holder, beat, stored_format =
    unpack(call('HMGET', key, 'owner', 'token', 'holder', 'beat', 'format'))
  if stored_format and stored_format ~= '1' or owner and left_of_lease(token, holder, beat) > 0 then
    return true
  end
  local fields = call('HGETALL', key)
  for at = 1, #fields, 2 do
    local until_us = string.sub(fields[at], 1, 5) == 'held '
      and string.match(fields[at + 1], '^%d+ %S+ %S+ (%d+)')
    if until_us and tonumber(until_us) > now_us then
      return true
    end
  end
  return not token -- Somebody else has written this key.
end

local found = call('SCAN', ARGV[1], 'MATCH', ARGV[2] .. '}', 'COUNT', '1000', 'TYPE', 'hash')
for _, key in ipairs(found[2]) do
  if call('PTTL', key) == -1 and not may_be_held(key) then
    unpin(key)
  end
end
return found[1]
