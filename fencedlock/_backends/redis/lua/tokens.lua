-- Functions that issue tokens and keep them. A token is ahead of the server's clock after the clock
-- was set back, and the clock cannot replace such a token if the server forgets it. Include this
-- file after now.lua.
-- KEYS: see keys.lua

-- Returns the TTL for a key that stores this token, so that the clock passes the token first.
local function retention_ms(token)
  return MEMORY_MS + math.max(0, math.floor((token - now_us) / 1000))
end

local function set_ttl(ttl_ms)
  call('PEXPIRE', lock, string.format('%.0f', ttl_ms))
end

-- Makes sure that the lock's hash stays for at least this long.
local function retain(ttl_ms)
  if call('PTTL', lock) < tonumber(ttl_ms) then
    set_ttl(ttl_ms)
  end
end

-- Call this after a new token was stored in the lock's hash.
local function retain_if_ahead(token)
  if token - now_us >= SLACK_US then
    call('HSET', lock, 'at', now)
    set_ttl(retention_ms(token))
  end
end

-- Returns the token for the next grant, given the last one, which is 0 if the name is unknown.
-- Tokens follow the server's clock, so they increase even if the lock's hash was lost. The floor is
-- the highest token that the claiming client has seen, and protects against a clock that was set
-- back. After raise_floor.lua, tokens still follow the clock but are ahead of it by ahead_us.
local function next_token(issued, ahead_us, floor, channels)
  local key = lock
  if issued == 0 then
--@include high_water
    key, issued = high_water, mark or 0
  end
  local lead_us, MAX_STEP_US = issued - now_us - ahead_us, 60000000
  if lead_us >= SLACK_US then
    -- If the server only counted up, it would repeat a token that it has lost in a failover. So the
    -- token rises with the time since it was stored, at half the speed of the clock, so that the
    -- clock catches up. The step is limited, because the clock may be what is wrong.
    local elapsed_us = now_us - (tonumber(call('HGET', key, 'at')) or 0)
    issued = issued + math.floor(elapsed_us / 2) % math.min(lead_us, MAX_STEP_US)
  end
  local above = math.max(math.max(issued, floor) + BATCH - 1, now_us + ahead_us - 1)
  -- The number is formatted, because Lua would print one of this size as 1.79e+15.
  return above < now_us and now or string.format('%.0f', above + 1)
end
