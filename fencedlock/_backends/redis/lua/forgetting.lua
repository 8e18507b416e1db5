-- Defines forget_soon. Include this file after now.lua. Most names are used only once, so a
-- released lock must not stay for long. It is not deleted at once, because a repeated release needs
-- its record.
-- KEYS: see keys.lua
--
-- Gives the short TTL to a hash that stores nothing of value except its last token. The TTL begins
-- after kept_ms, if that is given. Each grant sets the long TTL again, in case its holder dies.
local function forget_soon(token, channels, kept_ms)
--@include high_water
  local last, DAY_US, far_us = tonumber(token), 86400000000, MEMORY_MS * 1000
  local lead_ms = last > now_us and math.floor((last - now_us) / 1000) or 0
  if mark and last > mark then
    -- A token that is ahead of the clock would raise the tokens of all new names. That does no more
    -- harm if the mark is far ahead already, and every new name would otherwise stay for long.
    if last - now_us >= SLACK_US and not (mark - now_us > far_us and last - mark < far_us) then
      return
    elseif not pcall(call, 'HSET', high_water, 'token', token, 'at', now) then
      mark = nil
    elseif mark < last - last % DAY_US then -- the TTL has a day to spare, so it is set once a day
      call('PEXPIRE', high_water, string.format('%.0f', @mark_ms@ + lead_ms))
    end
  end
  if kept_ms or lead_ms > 0 then
    local life_ms = mark and @idle_ms@ or @unmarked_ms@ + lead_ms
    call('PEXPIRE', lock, string.format('%.0f', life_ms + (kept_ms or 0)))
  else -- An ordinary release formats no number, because that is slow.
    call('PEXPIRE', lock, mark and '@idle_ms@' or '@unmarked_ms@')
  end
end
