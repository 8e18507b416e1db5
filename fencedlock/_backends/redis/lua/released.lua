-- The record of a lock's releases. Only this record lets a repeated release count as done.
-- Include this file after now.lua. Set token, and released to the field 'released'.
--
-- KEYS: see keys.lua. The field has up to 16 tokens, each followed by a comma. When it is full, its
-- tokens move to the hash <lock>:0:released or <lock>:1:released. These keys are not declared,
-- because few calls need them. Where they cannot be used, the tokens are dropped.
--
-- Each token is split before its last four digits. The first part is the name of a field, which
-- lists the last parts, each followed by a comma. A lookup therefore reads only the tokens that
-- were issued in the same 10 ms, however many releases the hash has.
--
-- The two hashes take turns every 32 s, and each expires 30 s after its last write. A hash is
-- therefore gone when its next turn begins, and needs no trimming.

-- Returns the field 'released' after the release of this token. Call this only for a real release.
local function record_release()
  if #(released or '') < 16 * 17 then
    return token .. ',' .. (released or '')
  end
  local fields, added = {}, {}
  for field, ending in string.gmatch(released, '(%d+)(%d%d%d%d,)') do
    if not added[field] then
      fields[#fields + 1] = field
    end
    added[field] = ending .. (added[field] or '')
  end
  local key = lock .. (time[1] % 64 < 32 and ':0:released' or ':1:released')
  local stored, changes = redis.pcall('HMGET', key, unpack(fields)), {} -- An error has no items.
  for at, field in ipairs(fields) do
    changes[2 * at - 1], changes[2 * at] = field, (stored[at] or '') .. added[field]
  end
  pcall(call, 'HSET', key, unpack(changes))
  pcall(call, 'PEXPIRE', key, '30000')
  return token .. ','
end

-- Returns true if an earlier request has released the hold with this token.
local function was_released()
  local function is_in(key)
    local endings = redis.pcall('HMGET', key, string.sub(token, 1, -5))[1] -- An error has no items.
    return endings and string.find(endings, string.sub(token, -4) .. ',', 1, true)
  end
  return string.find(',' .. (released or ''), ',' .. token .. ',', 1, true)
    or is_in(lock .. ':0:released') or is_in(lock .. ':1:released')
end
