-- The record of a lock's releases. Only this record lets a repeated release count as done, see
-- decision 45. Include this file after now.lua. Set token, and released to the field 'released'.
--
-- KEYS: see keys.lua. The field has up to 16 tokens, each followed by a comma. When it is full, its
-- text moves to the sorted set <lock>:released, and stays there for 30 s. That key is not declared,
-- because few calls need it. Where it cannot be used, the text is dropped.
local earlier_releases = lock .. ':released'
local with_release = token .. ',' .. (released or '') -- the field after the release of this token
if #with_release > 16 * 17 then
  redis.pcall('ZREMRANGEBYSCORE', earlier_releases, '-inf', time[1] - 30)
  redis.pcall('ZADD', earlier_releases, time[1], released)
  redis.pcall('PEXPIRE', earlier_releases, '30000')
  with_release = token .. ','
end

-- Returns true if an earlier request has released the hold with this token.
local function was_released()
  local texts = redis.pcall('ZRANGE', earlier_releases, '0', '-1') -- An error has no items.
  return string.find(',' .. table.concat(texts) .. (released or ''), ',' .. token .. ',', 1, true) ~= nil
end
