-- The functions by which a name that was used only a few times is forgotten soon after its release.
-- A script includes this file after now.lua. Decision 27 has the reasons.
--
-- KEYS: see keys.lua. The hash <namespace>:high-water has the greatest token of all names that may
-- be forgotten early. It is not declared, because it is in another slot. Where it can't be used, as
-- in a cluster, every name is remembered for MEMORY_MS.
local YOUNG_USES = 100 -- a name is young for so many grants, which take the general path
local IDLE_MS = math.min(@idle_ms@, MEMORY_MS)
local high_water = string.match(lock, '^[^{]*') .. 'high-water'

-- Returns the number above which the tokens of a new name have to be, or nil if there is none.
local function read_high_water(channels)
  if string.sub(channels, 1, 1) == '0' then -- a cluster
    return nil
  end
  local mark = redis.pcall('HGET', high_water, 'token')
  if type(mark) == 'table' then -- an error, as from an ACL
    return nil
  end
  return tonumber(mark) or 0
end

-- Notes a grant of a young name, which is remembered for long while it is held, in case its holder
-- dies. Returns the number of its grants, or nil if it is not young any more.
local function count_use(uses)
  call('PEXPIRE', lock, MEMORY_MS)
  if uses + 1 >= YOUNG_USES then
    call('HDEL', lock, 'uses')
    return nil
  end
  call('HSET', lock, 'uses', uses + 1)
  return uses + 1
end

-- Lets the hash of a young name, which has nothing to tell but its token, expire soon. Returns true
-- if it does. A token that is ahead of the clock stays, or it would lift the tokens of all new names.
-- The token moves to the field last. So a client from before this file sees a new name, and gives it
-- the long TTL when it takes the lock.
local function forget_soon(token, channels)
  local mark = string.sub(channels, 1, 1) == '1' and read_high_water(channels)
  if not mark or token - now_us >= 1000000 then
    return false
  end
  local raised = string.format('%.0f', math.max(mark, token))
  if type(redis.pcall('HSET', high_water, 'token', raised)) == 'table' then
    return false
  end
  call('PEXPIRE', high_water, math.max(MEMORY_MS, call('PTTL', high_water)))
  call('HSET', lock, 'last', token)
  call('HDEL', lock, 'token')
  call('PEXPIRE', lock, IDLE_MS)
  return true
end

-- Returns the last token of a name from its fields token and last, or false if there is none.
local function last_token(token, last)
  return (not token or token == '0') and last or token
end
