-- Functions for waiters that poll because notifications are refused. Include this file after
-- queue.lua. polling.py is the client's side. A waiter that can't subscribe may be dead, so a
-- release only reserves the lock for it. A grant would block the lock for up to 10 s.
--
-- KEYS: see keys.lua. For channels, see queue.lua.
local MUTE_US = 60000000 -- for how long a refused notification is reported to the lock's waiters

-- Lets a waiter that may not subscribe keep its turn for RECONNECT_US after this request, like a
-- waiter that is reconnecting (see awaits). Hand-offs would otherwise take it for dead. A
-- leading zero tells this record from that of a reconnecting waiter.
local function keep_turn(channels, claim, floor)
  if string.sub(channels, 2, 2) == '!' then
    set_beat(claim, now .. ' ' .. floor .. ' 0' .. now)
  end
end

-- Returns true if the first waiter keeps its turn because of keep_turn.
local function first_polls()
  local claim = string.match(call('ZRANGE', queue, '0', '0')[1] or '', '^%S+')
  local beat = claim and call('HGET', waiters, claim)
  return beat and string.find(beat, '^%d+ %d+ 0') ~= nil
end

-- Appends ' !refused' to a reply if the caller has asked for that, or if a notification about this
-- lock was refused recently. refused is 1 in the latter case, and if the caller's own scripts may
-- not publish.
local function with_advice(reply, channels)
  local publish_failed_at = call('HGET', lock, 'mute')
  local is_refused = publish_failed_at and math.abs(now_us - publish_failed_at) < MUTE_US
  if publish_failed_at and not is_refused then
    call('HDEL', lock, 'mute') -- so that the fast path of a wait applies again
  end
  if is_refused or string.sub(channels, 2, 2) ~= ' ' then
    -- Nobody subscribes to this channel, so the test wakes nobody.
    is_refused = is_refused
      or type(redis.pcall('PUBLISH', string.sub(channels, 3) .. 'test', '')) == 'table'
    reply.ok = reply.ok .. (is_refused and ' !1' or ' !0')
  end
  return reply
end
