-- Defines was_released(). Include this file after released.lua.
-- KEYS: see released.lua
--
-- Returns true if an earlier request has released the hold with this token.
local function was_released()
  local texts = redis.pcall('ZRANGE', earlier_releases, '0', '-1') -- An error has no items.
  return string.find(',' .. table.concat(texts) .. (released or ''), ',' .. token .. ',', 1, true) ~= nil
end
