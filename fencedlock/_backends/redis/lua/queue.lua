-- Functions that read the queue and notify its waiters. Include this file after now.lua.
--
-- KEYS: see keys.lua
-- A claim's id begins with its client's id and a slash. The client subscribes to the channel <inbox
-- prefix><client id>.
-- channels is the string 'alone inbox_prefix', where alone is one of these:
--   0  Other servers forward messages to their own subscribers, as in a cluster.
--   1  No other servers do that.
--   2  Like 1, but the caller has seen signs of a failover, so live waiters may not have
--      subscribed on this server yet.
--   3  The same in a cluster, where the cause may also be a moved slot.
-- In a request to acquire, the space may be replaced by one of these (see polling.lua):
--   ?  The caller wants to know whether it has to poll.
--   !  The same, and the caller may not subscribe.
-- In any other request, it is replaced by p during the pause after a restart. The queue may then be
-- from an old snapshot, and the lock may belong to a holder that has yet to reclaim it.
local RECONNECT_US = 1000000 -- how long a waiter that has not subscribed yet keeps its turn
local MAX_PLACES = 10000 -- the most entries that one hand-off reads, so that loops are bounded
local PAGE_PLACES = 128
local MAX_LOOKED_AT = 100 -- the most entries that are searched for one reachable waiter

-- Parses a queue entry and its waiter's last keepalive. Returns nil for a malformed
-- entry. Otherwise returns, in this order:
-- - the claim
-- - for how many more µs the waiter counts as alive (at most its TTL, even if the clock was set
--   back)
-- - the time at which that TTL started
-- - the waiter's TTL, floor and holder
-- - the time at which the waiter was found missing (see awaits), or nil
-- beat: if the hash of waiters has already been read, the waiter's value in it or ''. Otherwise
-- nil.
local function waiter(place, ticket, beat)
  local claim, span_ms, floor, holder = string.match(place, '^(%S+) (%d+) (%d+) (.*)$')
  if claim then
    local since_us, seen, missed_us =
      string.match(beat or call('HGET', waiters, claim) or '', '^(%d+) (%d+) ?(%d*)$')
    since_us, floor = since_us or ticket, seen or floor
    if tonumber(since_us) > now_us then
      since_us = now
    end
    return claim, since_us - now_us + span_ms * 1000, since_us, tonumber(span_ms), floor, holder,
      tonumber(missed_us or '')
  end
end

-- Returns a function that returns the next queue entry, its score and, if it was read, its last
-- keepalive. That function takes the number of entries that were skipped. All other earlier entries
-- must have been removed. After a skipped entry it reads whole pages, because a dead client can
-- have many entries.
local function queue_reader()
  local page, beats, at = {}, {}, 0
  return function(passed_over)
    at = at + 1
    if not page[2 * at] then
      local last = passed_over > 0 and passed_over + PAGE_PLACES or 0
      page = call('ZRANGE', queue, tostring(passed_over), tostring(last), 'WITHSCORES')
      beats, at = {}, 1
      if page[3] then
        for first = 1, #page, 2 do
          beats[#beats + 1] = string.match(page[first], '^%S*')
        end
        beats = call('HMGET', waiters, unpack(beats))
      end
    end
    local place, ticket = page[2 * at - 1], page[2 * at]
    local has_beats = page[3] -- keepalives are read only for a page of several entries
    return place, ticket, has_beats and (beats[at] or '')
  end
end

-- Publishes a message on a client's channel. If that is refused, the lock's waiters learn from the
-- field mute that they have to poll. The field must not create a hash, which would have no TTL.
local function publish(channels, client, message)
  if type(redis.pcall('PUBLISH', string.sub(channels, 3) .. client, message)) == 'table'
    and call('EXISTS', lock) == 1 then
    redis.pcall('HSET', lock, 'mute', now)
  end
end

-- Asks a waiter to poll the server. The message omits part of the claim's id, because anyone who
-- reads the whole id could forge a grant.
local function ask_to_look(channels, claim)
  local owner, client = string.match(claim, '^(([^/]*)/[^/]*)')
  publish(channels, client, owner .. ' look')
end

-- Returns false if the waiter's client is not subscribed on this server. Such a waiter must not be
-- notified of a grant. The message would propagate to the replicas, where a subscriber that a
-- failover left behind could receive a grant that was given to somebody else.
-- In a cluster, the lock's slot may have moved to this server, so the waiter is asked to poll.
-- The subscription is checked only once for each client.
local listening = {}
local function listens(channels, claim)
  local client = string.match(claim, '^[^/]*')
  if listening[client] == nil then
    listening[client] = redis.pcall('PUBSUB', 'NUMSUB', string.sub(channels, 3) .. client)[2] ~= 0
    if not listening[client] and string.sub(channels, 1, 1) == '0' then
      ask_to_look(channels, claim)
    end
  end
  return listening[client]
end

-- Asks the first reachable waiter to poll, because the lock will be free sooner than that waiter
-- expects. The other waiters find out with their keepalives. The caller, if there is one, finds out
-- from the reply.
local function ask_first_to_look(channels, caller)
  local line = call('ZRANGE', queue, '0', tostring(MAX_LOOKED_AT - 1), 'WITHSCORES')
  for at = 1, #line, 2 do
    local claim, left_us = waiter(line[at], line[at + 1])
    if claim and claim == caller then
      break
    elseif claim and left_us > 0 and listens(channels, claim) then
      ask_to_look(channels, claim)
      break
    end
  end
end

-- Stores a waiter's value in the hash of waiters. The queue must last at least as long as that
-- hash, because the value of a dead waiter is deleted together with its entry in the queue.
local function set_beat(claim, beat)
  call('HSET', waiters, claim, beat)
  call('PEXPIRE', waiters, QUEUE_TTL_MS)
  call('PEXPIRE', queue, QUEUE_TTL_MS)
end

-- Records when a waiter was first found to be unsubscribed. Its next keepalive removes the record.
-- The message reaches a subscriber that was left on a replica or another node, and grants nothing.
local function note_if_missing(channels, place, ticket)
  local claim, left_us, since_us, _, floor, _, missed_us = waiter(place, ticket)
  if claim and left_us > 0 and not missed_us and not listens(channels, claim) then
    set_beat(claim, string.format('%.0f %s %s', since_us, floor, now))
    ask_to_look(channels, claim)
  end
end

-- Set by awaits: the time after which the waiters behind an awaited waiter must poll again.
local awaited_ms

-- Returns true if this live but unsubscribed waiter keeps its turn, because it may be reconnecting
-- after a failover, or because it polls. No waiter behind it may be served in that case.
-- left_us, missed_us: see waiter.
local function awaits(channels, place, ticket, left_us, missed_us, caller)
  if not missed_us and string.find(channels, '^[23]') then
    -- Record all missing waiters at once, so that many dead waiters delay the lock no longer than
    -- one.
    note_if_missing(channels, place, ticket)
    local line = call('ZRANGE', queue, '0', tostring(MAX_PLACES), 'WITHSCORES')
    for at = 1, #line, 2 do
      note_if_missing(channels, line[at], line[at + 1])
    end
    missed_us = now_us
  end
  if not missed_us or now_us < missed_us or now_us >= missed_us + RECONNECT_US then
    return false
  end
  awaited_ms = math.ceil(math.min(left_us, missed_us + RECONNECT_US - now_us) / 1000)
  if string.sub(channels, 2, 2) ~= '!' then -- the search is too expensive for every poll
    ask_first_to_look(channels, caller)
  end
  return true
end

-- Returns {claim, remaining_ms, holder, claim, ...} of all waiters that count as alive.
local function living_waiters()
  local line, found = {}, call('ZRANGE', queue, '0', tostring(MAX_PLACES), 'WITHSCORES')
  for at = 1, #found, 2 do
    local claim, left_us, _, _, _, holder = waiter(found[at], found[at + 1])
    if claim and left_us > 0 then
      table.insert(line, claim)
      table.insert(line, math.ceil(left_us / 1000))
      table.insert(line, holder)
    end
  end
  return line
end
