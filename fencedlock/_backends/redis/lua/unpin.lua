-- Defines unpin, which gives the long TTL back to a lock's hash. See pinned.lua. Include this file
-- after now.lua.
--
-- KEYS: any
local function unpin(key)
  local token, ahead_us = unpack(call('HMGET', key, 'token', 'ahead'))
  local lead_us = math.max(0, tonumber(ahead_us) or 0, (tonumber(token) or 0) - now_us)
  call('PEXPIRE', key, string.format('%.0f', @memory_ms@ + math.floor(lead_us / 1000)))
end
