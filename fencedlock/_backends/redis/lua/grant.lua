-- Functions that read the lock's whole hash and grant the lock. Most scripts need them. Include
-- this file after keys.lua, now.lua and lease.lua.
--
-- KEYS: see keys.lua
-- Except for inspect.lua and list.lua, every script replies with a single line of words or with a
-- number, because a client parses a single line fastest.

--@include forgetting

local function answer(...)
  return { ok = table.concat({ ... }, ' ') }
end

-- Records that the lease of the hold with this token lasts for span_ms, starting at since_us. The
-- lock's hash must not expire before the lease does.
local function set_lease(token, since_us, span_ms)
  call('HSET', lock, 'beat', token .. ' ' .. since_us .. ' ' .. span_ms)
  -- The remaining TTL is at least the full TTL minus one period.
  if tonumber(span_ms) > MEMORY_MS - PERIOD_US / 1000 and tonumber(span_ms) > call('PTTL', lock) then
    call('PEXPIRE', lock, span_ms)
  end
end

-- Returns the state of the lock as a table with these fields:
-- owner           the claim that holds the lock, or held it when the lease ended; nil after a release
-- token           the last token as a string, or nil
-- issued          the last token as a number, or 0
-- left_ms         the remaining time of the owner's lease; 0 if it has ended or there is no owner
-- ahead_us        how many µs tokens are ahead of the clock
-- hold_abandoned  '1' if the hold before the current one ended without a release, otherwise '0'
-- abandoned       the value of hold_abandoned for the next hold
-- more            see keys.lua
-- uses            the number of grants of a young name (see forgetting.lua), otherwise nil
-- kind            nil, unless the name is a shared lock (see shared_lock.lua)
local function read_lock()
  local owner, token, holder, beat, abandoned, ahead, more, kind, uses, last =
    unpack(call('HMGET', lock, 'owner', 'token', 'holder', 'beat', 'abandoned', 'ahead', 'more', 'kind', 'uses', 'last'))
  token = last_token(token, last)
  local left_ms, whole_ms = 0, 0
  if owner then
    left_ms, whole_ms = left_of_lease(token, holder, beat)
    if left_ms > whole_ms then
      -- The server's clock was set back. Restart the lease, so that the step does not prolong the
      -- hold of a holder that has died.
      left_ms = whole_ms
      set_lease(token, now, whole_ms)
    end
  end
  abandoned = abandoned or '0'
  return {
    owner = owner or nil,
    token = token or nil,
    issued = tonumber(token) or 0,
    left_ms = math.max(0, left_ms),
    ahead_us = tonumber(ahead) or 0,
    hold_abandoned = abandoned,
    abandoned = owner and (owner == 'kept' and '0' or '1') or abandoned,
    more = more or nil,
    kind = kind or nil,
    uses = tonumber(uses),
  }
end

-- Removes the fields that belong only to the last hold.
-- was: see read_lock. was.abandoned is the value that the next holder must receive.
local function forget_hold(was)
  if was.more == 'a' then
    call('HDEL', lock, 'count', 'operation', was.abandoned == '0' and 'abandoned' or 'count')
  end
  if was.abandoned == '1' then
    call('HSET', lock, 'abandoned', '1')
  end
  was.changed = true
end

-- Makes the claim the owner, with a lease of span_ms starting at since_us, and returns the token.
-- Tokens follow the server's clock, so they increase even if the lock's hash was lost. The floor is
-- the highest token that the claiming client has seen, and protects against a clock that was set
-- back. After raise_floor.lua, tokens still follow the clock but are ahead of it by a constant.
-- was.high_water is set if the server does not know the name, which it may have forgotten.
-- The owner is written first, so nothing has changed if memory or a permission is missing.
local function grant(was, claim, holder, since_us, span_ms, floor)
  local remembered = was.high_water and advanced(high_water, was.high_water, was.ahead_us) or advanced(lock, was.issued, was.ahead_us)
  local above = math.max(math.max(remembered, floor) + BATCH - 1, now_us + was.ahead_us - 1)
  -- The number is formatted, because Lua would print one of this size as 1.79e+15.
  local token = above < now_us and now or string.format('%.0f', above + 1)
  call('HSET', lock, 'owner', claim, 'token', token, 'holder', holder)
  if token ~= since_us or span_ms ~= lease_of(holder) then
    set_lease(token, since_us, span_ms)
  end
  forget_hold(was)
  if was.uses or was.high_water then
    was.uses = count_use(was.uses or 0)
  elseif was.issued == 0 or math.floor(was.issued / PERIOD_US) ~= math.floor(now_us / PERIOD_US) then
    call('PEXPIRE', lock, MEMORY_MS) -- the hash is new, or this is the first grant of a period
  end
  retain_if_ahead(token)
  return token
end

-- Updates the field 'more', which says whether the fast paths apply (see keys.lua). Every script
-- that has changed the queue, or has called grant or hand_off, calls this function at its end.
local function settle(was)
  local more
  if not queue or was.uses or not was.changed and was.more == 'a' or call('EXISTS', waiters, withdrawn) > 0
    or was.changed and (was.abandoned == '1' or was.ahead_us > 0) then
    more = 'a'
  elseif call('EXISTS', queue) == 1 then
    more = 'q'
  end
  if more and more ~= was.more then
    call('HSET', lock, 'more', more)
    -- The hash may be new. If it has just got a token that is ahead of the clock, its TTL is longer.
    if not was.token and call('PTTL', lock) < tonumber(MEMORY_MS) then
      call('PEXPIRE', lock, MEMORY_MS)
    end
  elseif was.more and not more then
    call('HDEL', lock, 'more')
  end
end
