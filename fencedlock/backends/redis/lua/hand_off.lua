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
  local winner, winner_span_ms, token, silent, passed_over
  for _ = 1, MAX_PLACES do
    local place, ticket = unpack(first or call('ZPOPMIN', queue))
    first = nil
    if not place then
      break
    end
    local claim, left_us, since_us, span_ms, floor, holder = waiter(place, ticket)
    local client = claim and string.match(claim, '^[^/]*')
    if claim and claim == caller then
      winner, winner_span_ms = claim, span_ms
      token = grant(was, claim, holder, now, caller_lease_ms, floor)
      break
    elseif claim and left_us > 0 and not (silent and silent[client]) then
      if listens(channels, claim) then
        -- The grant comes before the message, because a notification must never tell of a grant that a
        -- missing permission prevented.
        winner, winner_span_ms = claim, span_ms
        token = grant(was, claim, holder, since_us, span_ms, floor)
        publish(channels, client, claim .. ' ' .. token .. ' ' .. was.abandoned)
        break
      end
      silent = silent or {}
      silent[client] = true
    end
    if claim and left_us > 0 then
      passed_over = passed_over or {}
      passed_over[#passed_over + 1] = ticket
      passed_over[#passed_over + 1] = place
      if awaits(channels, place, ticket, caller) then
        break
      end
    elseif claim then
      call('HDEL', waiters, claim)
    end
  end
  if passed_over then -- these waiters go back with their tickets
    for at = 1, #passed_over, 1000 do
      call('ZADD', queue, unpack(passed_over, at, math.min(at + 999, #passed_over)))
    end
    call('PEXPIRE', queue, QUEUE_TTL_MS)
  end
  if not winner then
    call('HDEL', lock, 'owner')
    forget_hold(was)
    return nil
  end
  call('HDEL', waiters, winner)
  if winner_span_ms < MAX_SPAN_MS then
    -- The next waiter only knows when the lease of the holder before would have ended. If the new
    -- holder's lease is shorter than that waiter's time between beats, the waiter must look again.
    -- Otherwise it would learn too late that the new holder has died.
    local next_place = call('ZRANGE', queue, '0', '0', 'WITHSCORES')
    if next_place[1] then
      local claim, _, _, span_ms = waiter(next_place[1], next_place[2])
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
