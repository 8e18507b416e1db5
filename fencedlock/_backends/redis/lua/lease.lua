-- Functions that read the lease of a hold. Include this file after keys.lua and now.lua.

-- Returns the lease length in ms that this holder requests.
local function lease_of(holder)
  return tonumber(string.match(holder or '', '^(%d+)ms '))
end

-- Returns the remaining time and the full length of the lease of the hold with this token, in ms.
-- The remaining time can exceed the full length if the server's clock was set back.
-- holder and beat are the hash's fields of these names. beat records the last renewal.
local function left_of_lease(token, holder, beat)
  local of, since_us, span_ms = string.match(beat or '', '^(%S+) (%S+) (%d+)$')
  if of ~= token then
    since_us, span_ms = token, lease_of(holder)
  end
  return math.ceil((since_us - now_us) / 1000 + span_ms), tonumber(span_ms)
end
