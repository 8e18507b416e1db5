-- The function that lets a name change its kind. Include this file after queue.lua.
--
-- KEYS: see keys.lua. For the fields of a shared lock, see shared_lock.lua.

-- Removes the remaining fields of a shared lock and returns true. Returns false, and removes
-- nothing, if the shared lock has a holder or a waiter.
local function forget_idle_shared_lock()
  local fields, expired = call('HGETALL', lock), {}
  for at = 1, #fields, 2 do
    if string.sub(fields[at], 1, 5) == 'held ' then
      local permits, until_us = string.match(fields[at + 1], '^%d+ %S+ (%S+) (%d+)')
      if tonumber(until_us) > now_us then
        return false
      end
      expired[#expired + 1] = { field = fields[at], is_writer = permits == '-1' }
    elseif string.find(fields[at], '^slots ') or string.find(fields[at], '^reclaimed') then
      expired[#expired + 1] = { field = fields[at] }
    end
  end
  if living_waiters()[1] then
    return false
  end
  call('HDEL', lock, 'kind', 'summary', 'readers', 'full')
  for _, hold in ipairs(expired) do
    call('HDEL', lock, hold.field)
    if hold.is_writer then
      call('HSET', lock, 'abandoned', '1')
    end
  end
  return true
end
