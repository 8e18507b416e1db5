-- Asks for the lock, takes a place in its queue, or keeps the place.
-- A replay of a packet gets the same grant and the same place.
--
-- KEYS: see keys.lua
-- ARGV: 1 claim, 2 floor, 3 not_after_us, 4 holder (see keys.lua; it tells the length of the lease),
--       5 'mf channels': m is the mode: t (try), q (take a place in the queue), a (the same, in the
--         order of arrivals, see below) or b (a beat, which keeps a place and never takes one);
--         f is 1 if the claim is fair and 0 if not; channels are described in hand_off.lua
--       6 the entry of the claim in the queue, or '' if it has never asked for a place. A claim that
--         knows the secret of a detached hold sends a beat with the owner of that hold here.
-- Answers: a number: the lock is granted for the whole lease, and the hold before was released.
--            The number is both the token and the server's time.
--          granted now_us token lease_ms abandoned
--          waiting issued remaining_ms owner
--          busy owner | gone | late now_us | refused kind
-- Raises an error, before anything is written, if Lua can't count the floor or a token exactly.
--@include keys
local claim, floor, holder, options, place = ARGV[1], ARGV[2], ARGV[4], ARGV[5], ARGV[6]

--@include now
if now_us > tonumber(ARGV[3]) then
  return { ok = 'late ' .. now }
end

local mode = string.sub(options, 1, 1)
local state = mode == 'q' and call('HMGET', lock, 'owner', 'token', 'more', 'holder', 'beat') or call('HMGET', lock, 'owner', 'token', 'more')
local owner, token, more = state[1], state[2], state[3]
if token and not owner and not more and mode ~= 'b' then
  -- The ordinary case, spelt out: the last hold was released, nobody waits, the last grant was in
  -- this period, and the next token is the time. The functions below do the same for every case,
  -- but making and calling them takes longer than their work.
  local issued = tonumber(token)
  if issued + BATCH <= now_us and floor + BATCH <= now_us and now_us < issued - issued % PERIOD_US + PERIOD_US then
    call('HSET', lock, 'owner', claim, 'token', now, 'holder', holder)
    return now_us
  end
end

--@include lease
if mode == 'q' and owner and owner ~= claim and more ~= 'a' then
  -- The ordinary wait, spelt out, too: nobody has sent a beat, and no claim was withdrawn.
  local left_ms, whole_ms = left_of_lease(token, state[4], state[5])
  local last = more and tonumber(call('ZRANGE', queue, '-1', '-1', 'WITHSCORES')[2]) or 0
  if left_ms > 0 and left_ms <= whole_ms and last < now_us then
    if not more then
      call('HSET', lock, 'more', 'q')
    end
    if call('ZADD', queue, 'NX', now, place) == 1 then
      call('PEXPIRE', queue, QUEUE_TTL_MS)
      return { ok = 'waiting ' .. token .. ' ' .. left_ms .. ' ' .. owner }
    end
    more = 'q'
  end
end

--@include grant
--@include hand_off
local was, lease_ms = read_lock(), lease_of(holder)
if was.kind then
--@include idle_pool
  if not forget_idle_pool() then
    return answer('refused', was.kind)
  end
  was = read_lock()
end
if was.owner == claim then
  -- This writes in any case, because a client may ask whether replicas have what it has written.
  was.left_ms = math.max(was.left_ms, lease_ms)
  set_lease(token, now, was.left_ms)
  return answer('granted', now, token, was.left_ms, was.hold_abandoned)
end
local others = call('EXISTS', queue, withdrawn) > 0
if others and call('ZSCORE', withdrawn, claim) then
  return answer('gone')
end
local ticket = others and place ~= '' and call('ZSCORE', queue, place)
if mode == 'b' and not ticket then
  if was.left_ms == 0 or was.owner ~= place then
    return answer('gone')
  end
  call('PEXPIRE', lock, MEMORY_MS) -- first, because it is allowed at maxmemory
  call('HSET', lock, 'owner', claim, 'holder', holder)
  set_lease(token, now, lease_ms)
  return answer('granted', now, token, lease_ms, was.hold_abandoned)
end

local fair, channels = string.sub(options, 2, 2) == '1', string.sub(options, 4)
if was.issued == 0 then
  was.high_water = read_high_water(channels)
end
local is_held = was.left_ms > 0
if (ticket or mode == 'q' or mode == 'a') and (is_held or fair and others) then
  if mode == 'a' and not ticket then
    -- The servers of a quorum need one order. So the id of the claim tells when it arrived, and the
    -- waiter counts as alive from now on, as after a beat.
    ticket = string.format('%.0f', tonumber(string.match(claim, '%.(%x+)%.'), 16))
    call('ZADD', queue, ticket, place)
  end
  if ticket then
    -- The first write is one that is allowed at maxmemory, so that waiters keep their places then.
    call('HDEL', waiters, claim)
    call('HSET', waiters, claim, now .. ' ' .. floor)
    call('PEXPIRE', waiters, QUEUE_TTL_MS)
  else
    local last = tonumber(call('ZRANGE', queue, '-1', '-1', 'WITHSCORES')[2]) or 0
    call('ZADD', queue, last < now_us and now or string.format('%.0f', last + 1), place)
  end
  call('PEXPIRE', queue, QUEUE_TTL_MS)
end
if is_held then
  if mode == 't' then
    return answer('busy', was.owner)
  end
  settle(was)
  -- While the lock is held, its token is the last one issued.
  return answer('waiting', token, was.left_ms, was.owner)
end

if math.max(was.issued, tonumber(floor)) >= MAX_TOKEN then
  return redis.error_reply('ERR fencedlock: a token of this lock, or the floor ' .. floor .. ', is too great to be counted exactly')
end

local winner, granted
if fair and others then
  winner, granted = hand_off(was, channels, nil, claim, lease_ms)
elseif ticket then
  call('ZREM', queue, place)
  call('HDEL', waiters, claim)
end
if not (winner or awaited_ms) and (mode == 't' or not (fair and others)) then
  winner, granted = claim, grant(was, claim, holder, now, lease_ms, floor)
end
settle(was)
if winner == claim then
  return answer('granted', now, granted, lease_ms, was.abandoned)
end
if mode == 't' then
  return answer('busy', winner or '')
end
return answer('waiting', granted or string.format('%.0f', was.issued), winner and read_lock().left_ms or awaited_ms or 0, winner or '')
