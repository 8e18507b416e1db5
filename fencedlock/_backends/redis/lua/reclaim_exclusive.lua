-- Restores the hold of an exclusive lock. See reclaim.lua.
--
-- KEYS: 1 lock (see keys.lua). The field 'restored' has the token of the last restored hold, so that
--       the later of two forgotten holders can replace the earlier one.
-- ARGV: 1 claim, 2 token
do
--@include now
--@include lease
  local owner, known, holder, beat, ahead_us, kind, restored, stored_format = unpack(
    call('HMGET', lock, 'owner', 'token', 'holder', 'beat', 'ahead', 'kind', 'restored', 'format'))
--@include format
  if owner == ARGV[1] and known == ARGV[2] then
    -- A running lease stays as it is, because a delayed request must not shorten it.
    is_reclaimed = left_of_lease(known, holder, beat) <= 0
  elseif not kind then
    local latest_us = now_us + (tonumber(ahead_us) or 0) + SLACK_US
    is_reclaimed = is_forgotten(tonumber(known) or 0, known == restored, latest_us)
  end
  if is_reclaimed then
    call('HDEL', lock, 'operation') -- first, because HDEL is allowed at maxmemory
    call('HSET', lock, 'owner', ARGV[1], 'token', ARGV[2], 'holder', old_holder, 'count', '1',
      'beat', ARGV[2] .. ' ' .. now .. ' ' .. lease_of(old_holder), 'more', 'a',
      'restored', ARGV[2])
    call('PEXPIRE', lock, MEMORY_MS)
  end
end
