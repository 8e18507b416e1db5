-- Functions for tokens that are ahead of the server's clock, as they are after the clock was set
-- back. The clock cannot replace such a token if the server forgets it. Include this file after
-- now.lua. Decision 27 gives the reasons.
--
-- KEYS: see keys.lua
local SLACK_US = 1000000 -- a token that is less far ahead counts as following the clock
local MAX_STEP_US = 60000000

-- Returns the TTL for a key that stores this token, so that the clock passes the token first.
local function retention_ms(token)
  return MEMORY_MS + math.max(0, math.floor((token - now_us) / 1000))
end

-- Call this after a new token was stored in the lock's hash.
local function retain_if_ahead(token)
  if token - now_us >= SLACK_US then
    call('HSET', lock, 'at', now)
    call('PEXPIRE', lock, retention_ms(token))
  end
end

-- Returns the number that the next token must exceed, given the token that this key stores.
-- If the server only counted up from the stored token, a server that lost a grant in a failover
-- would issue the same token again. So the number depends on the time since the token was stored.
-- It rises at half the speed of the clock, so that the clock catches up. The step is limited,
-- because the clock may be what is wrong.
local function advanced(key, token, ahead_us)
  local lead_us = token - now_us - ahead_us
  if lead_us < SLACK_US then
    return token
  end
  local elapsed_us = now_us - (tonumber(call('HGET', key, 'at')) or 0)
  return token + math.floor(elapsed_us / 2) % math.min(lead_us, MAX_STEP_US)
end
