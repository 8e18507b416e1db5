-- Functions that let the server forget a young name soon after its release. A name is young while
-- it has been granted only a few times. Include this file after now.lua. Decision 27 gives the
-- reasons.
--
-- KEYS: see keys.lua. The hash <namespace>:high-water stores the greatest token of all names that
-- may be forgotten early. That key is not declared, because it is in another slot. Where the key
-- cannot be used, as in a cluster, every name is remembered for MEMORY_MS.
--@include ahead_of_clock
local YOUNG_USES = 100 -- a name is young for this many grants, which skip the fast paths
local IDLE_MS = math.min(@idle_ms@, MEMORY_MS)
local high_water = string.match(lock, '^[^{]*') .. 'high-water'

-- Returns the number that the tokens of a new name must exceed, or nil if it is not available.
local function read_high_water(channels)
  if string.sub(channels, 1, 1) == '0' then -- a cluster
    return nil
  end
  local mark = redis.pcall('HGET', high_water, 'token')
  if type(mark) == 'table' then -- an error, for example from an ACL
    return nil
  end
  return tonumber(mark) or 0
end

-- Counts a grant of a young name. While the lock is held, its hash gets the long TTL, in case the
-- holder dies. Returns the number of grants, or nil if the name is no longer young.
local function count_use(uses)
  call('PEXPIRE', lock, MEMORY_MS)
  if uses + 1 >= YOUNG_USES then
    call('HDEL', lock, 'uses')
    return nil
  end
  call('HSET', lock, 'uses', uses + 1)
  return uses + 1
end

-- Returns true if the mark may be raised to this token. A token that is ahead of the clock would
-- raise the tokens of all new names. That does no further harm if the mark is far ahead already,
-- and the server would otherwise have to keep every new name until the clock has caught up.
local function may_raise(mark, token)
  local far_us = MEMORY_MS * 1000
  return token - now_us < SLACK_US or mark - now_us > far_us and token - mark < far_us
end

-- Gives the short TTL to the hash of a young name that stores nothing of value except its token.
-- Returns true if the TTL was set.
-- The token moves to the field 'last', which shows that the hash has the short TTL.
local function forget_soon(token, channels)
  local mark = string.sub(channels, 1, 1) == '1' and read_high_water(channels)
  if not mark or not may_raise(mark, token) then
    return false
  end
  local raised = string.format('%.0f', math.max(mark, token))
  if type(redis.pcall('HSET', high_water, 'token', raised, 'at', now)) == 'table' then
    return false
  end
  call('PEXPIRE', high_water, math.max(retention_ms(raised), call('PTTL', high_water)))
  call('HSET', lock, 'last', token)
  call('HDEL', lock, 'token')
  call('PEXPIRE', lock, IDLE_MS)
  return true
end

-- Returns a name's last token, given its fields 'token' and 'last', or false if it has none.
local function last_token(token, last)
  return (not token or token == '0') and last or token
end
