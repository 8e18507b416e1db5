-- Reads the high-water mark into mark. The tokens of a name without a hash must exceed it. mark is
-- nil if it cannot be used, as in a cluster or under a strict ACL. Set channels first (queue.lua).
--
-- KEYS: see keys.lua. The hash <namespace>:high-water stores the greatest token of all names that
-- may have been forgotten. That key is not declared, because it is in another slot.
local high_water = string.match(lock, '^[^{]*') .. 'high-water'
local mark = string.find(channels, '^[12]')
  and tonumber(redis.pcall('HGET', high_water, 'token') or 0)
