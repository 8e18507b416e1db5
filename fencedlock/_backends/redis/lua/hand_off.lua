-- The functions for the hand-off of a lock. A script includes this file after grant.lua.
--
-- KEYS: see keys.lua. For channels, see queue.lua.
--@include queue

-- Grants the free lock to the first waiter that is alive and can be reached. Returns its claim and
-- its token, or nil if there is none, after which the lock has no owner.
-- Places of waiters that are not alive any more are dropped. A grant lasts for as long as the
-- waiter still counts as alive, and its heartbeat extends it.
-- If nobody listens to a waiter's inbox, its process is gone or cut off. This waiter keeps its
-- ticket until its deadline, and the next waiter is served at once, except after a failover (see
-- awaits). The caller needs no notification, because it reads the answer.
-- was: see read_lock.
-- first: the result of ZPOPMIN, if the script has called it already.
-- caller, caller_lease_ms: the claim that asks for the lock by this script, and its lease, or nil.
local function hand_off(was, channels, first, caller, caller_lease_ms)
  local winner, winner_span_ms, token
  local passed_over, next_place = 0, queue_reader()
  for _ = 1, MAX_PLACES do
    -- Usually the first waiter wins, so entries are popped until one has to stay.
    local is_popped = passed_over == 0
    local place, ticket, beat
    if is_popped then
      place, ticket = unpack(first or call('ZPOPMIN', queue))
      first = nil
    else
      place, ticket, beat = next_place(passed_over)
    end
    if not place then
      break
    end
    local claim, left_us, since_us, span_ms, floor, holder, missed_us = waiter(place, ticket, beat)
    local is_alive = claim and left_us > 0
    local is_winner = claim and claim == caller or is_alive and listens(channels, claim)
    if is_alive and not is_winner then
      if is_popped then
        call('ZADD', queue, ticket, place)
        call('PEXPIRE', queue, QUEUE_TTL_MS)
      end
      passed_over = passed_over + 1
      if awaits(channels, place, ticket, left_us, missed_us, caller) then
        break
      end
    elseif not is_popped then
      call('ZREM', queue, place)
    end
    if is_winner and claim == caller then
      winner, winner_span_ms = claim, span_ms
      token = grant(was, claim, holder, now, caller_lease_ms, floor)
      break
    elseif is_winner then
      -- The grant comes before the message, because a notification must never tell of a grant that a
      -- missing permission prevented.
      winner, winner_span_ms = claim, span_ms
      token = grant(was, claim, holder, since_us, span_ms, floor)
      publish(channels, string.match(claim, '^[^/]*'), claim .. ' ' .. token .. ' ' .. was.abandoned)
      break
    elseif claim and not is_alive then
      call('HDEL', waiters, claim)
    end
  end
  if not winner then
    call('HDEL', lock, 'owner')
    forget_hold(was)
    if was.uses and was.abandoned == '0' and was.ahead_us == 0 then
      forget_soon(was.token, channels)
    end
    return nil
  end
  call('HDEL', waiters, winner)
  if winner_span_ms < MAX_SPAN_MS then
    -- The next waiter only knows when the lease of the holder before would have ended. If the new
    -- holder's lease is shorter than that waiter's time between beats, the waiter must look again.
    -- Otherwise it would learn too late that the new holder has died.
    local following = call('ZRANGE', queue, '0', '0', 'WITHSCORES')
    if following[1] then
      local claim, _, _, span_ms = waiter(following[1], following[2])
      if claim and span_ms > winner_span_ms then
        ask_to_look(channels, claim)
      end
    end
  end
  return winner, token
end

-- Ends a script that could not end a hold, because its lease had ended. Returns the answer.
-- If nobody has had the lock since, it is handed on now. Otherwise a late packet of the claim would
-- find its owner there, and get the lock again.
local function lost(was, claim, token, channels)
  local ended = ended_of(was)
  if was.owner == claim and was.token == token then
    hand_off(was, channels)
  end
  settle(was)
  return answer('lost', ended)
end
