-- The record of a lock's releases. Only this record lets a repeated release count as done, see
-- decision 45. Before you include this file, set token, and set released to the field 'released'.
--
-- KEYS: see keys.lua. The field has up to 16 tokens, each followed by a comma. When it is full, its
-- text moves to the sorted set <lock>:released, and stays there for 30 s. That key is not declared,
-- because few calls need it. Where it cannot be used, the text is dropped.
local earlier_releases = lock .. ':released'
local with_release = token .. ',' .. (released or '') -- the field after the release of this token
if #with_release > 16 * 17 then
  local seconds = call('TIME')[1]
  redis.pcall('ZREMRANGEBYSCORE', earlier_releases, '-inf', seconds - 30)
  redis.pcall('ZADD', earlier_releases, seconds, released)
  redis.pcall('PEXPIRE', earlier_releases, '30000')
  with_release = token .. ','
end
