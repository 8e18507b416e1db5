-- Defines add_tombstone(claim, until_us). Include this file after now.lua.
-- KEYS: see keys.lua
--
-- Makes the server refuse delayed requests of a claim until until_us, after which none can arrive.
local function add_tombstone(claim, until_us)
  if until_us > now_us then
    call('ZREMRANGEBYSCORE', withdrawn, '-inf', now)
    call('ZADD', withdrawn, string.format('%.0f', until_us), claim)
    local ttl_ms = math.ceil((until_us - now_us) / 1000)
    if ttl_ms > call('PTTL', withdrawn) then
      call('PEXPIRE', withdrawn, string.format('%.0f', ttl_ms))
    end
  end
end
