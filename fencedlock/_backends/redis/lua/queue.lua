-- The functions that read the queue and reach its waiters. A script includes this file after now.lua.
--
-- KEYS: see keys.lua
-- A claim's id begins with its client's id and a slash. The client's inbox is the channel
-- <inbox prefix><client id>.
-- channels: 'alone inbox_prefix' in one string. alone is 0 if other servers pass messages on to those
-- who listen there (in a cluster), else 1. It is 2 if the caller has seen signs of a failover or of a
-- moved slot, after which living waiters may not listen here yet.
local RECONNECT_US = 1000000 -- how long such a waiter keeps its turn
local MAX_PLACES = 10000 -- one hand-off looks at no more places, so that loops are bounded
local PAGE_PLACES = 128
local MAX_LOOKED_AT = 100 -- places, where one waiter is looked for that can be reached

-- Returns what an entry of the queue and the last beat of its waiter tell: the claim, for how many
-- µs more it counts as alive (at most its span, even if the clock was set back), since when it does,
-- its span, its floor, its holder, and when it was missed (see awaits), if it was.
-- Returns nil for an entry of the first format.
-- beat: the waiter's entry in the hash of waiters, or '', if that was read already.
local function waiter(place, ticket, beat)
  local claim, span_ms, floor, holder = string.match(place, '^(%S+) (%d+) (%d+) (.*)$')
  if claim then
    local since_us, seen, missed_us = string.match(beat or call('HGET', waiters, claim) or '', '^(%d+) (%d+) ?(%d*)$')
    since_us, floor = since_us or ticket, seen or floor
    if tonumber(since_us) > now_us then
      since_us = now
    end
    return claim, since_us - now_us + span_ms * 1000, since_us, tonumber(span_ms), floor, holder, tonumber(missed_us or '')
  end
end

-- Returns a function that returns the next entry of the queue, its ticket, and perhaps its beat.
-- Its argument is the number of entries that were passed over. All others must have been removed.
-- Behind one that was passed over, whole pages are read, because a dead client has many entries.
local function queue_reader()
  local page, beats, at = {}, {}, 0
  return function(passed_over)
    at = at + 1
    if not page[2 * at] then
      local last = passed_over > 0 and passed_over + PAGE_PLACES or 0
      page = call('ZRANGE', queue, passed_over, last, 'WITHSCORES')
      beats, at = {}, 1
      if page[3] then
        for first = 1, #page, 2 do
          beats[#beats + 1] = string.match(page[first], '^%S*')
        end
        beats = call('HMGET', waiters, unpack(beats))
      end
    end
    local place, ticket = page[2 * at - 1], page[2 * at]
    local has_beats = page[3] -- they are read only for a page of several entries
    return place, ticket, has_beats and (beats[at] or '')
  end
end

-- Sends a message to a client's inbox. A missing permission costs only latency.
local function publish(channels, client, message)
  redis.pcall('PUBLISH', string.sub(channels, 3) .. client, message)
end

-- Has a waiter ask the server again.
-- The message does not contain the whole claim, because its readers could forge a grant.
local function ask_to_look(channels, claim)
  local owner, client = string.match(claim, '^(([^/]*)/[^/]*)')
  publish(channels, client, owner .. ' look')
end

-- Returns false if nobody listens to this waiter's inbox here. Then it may not be told of a grant,
-- because the message would travel to the replicas, where an inbox that a failover left behind may
-- hear of a grant that was given to somebody else.
-- In a cluster, the lock's slot may have moved here. So the waiter is asked to look.
-- The server is asked once for each client.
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

-- Has the first waiter that can be reached ask the server again, because the lock opens sooner than
-- it knows. Others learn that by their beats. The caller, if there is one, reads it in the answer.
local function ask_first_to_look(channels, caller)
  local line = call('ZRANGE', queue, 0, MAX_LOOKED_AT - 1, 'WITHSCORES')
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

-- Notes the time at which a waiter was first found not to listen. Its next beat removes the note.
-- The message reaches an inbox that was left at a replica or at another node, and grants nothing.
local function note_if_missing(channels, place, ticket)
  local claim, left_us, since_us, _, floor, _, missed_us = waiter(place, ticket)
  if claim and left_us > 0 and not missed_us and not listens(channels, claim) then
    call('HSET', waiters, claim, string.format('%.0f %s %s', since_us, floor, now))
    call('PEXPIRE', waiters, QUEUE_TTL_MS)
    ask_to_look(channels, claim)
  end
end

-- Set by awaits: the time after which the waiters behind an awaited one have to ask again.
local awaited_ms

-- Returns true if this living waiter, which does not listen, keeps its turn because it may be
-- reconnecting after a failover. Nobody behind it may be served then.
-- left_us, missed_us: see waiter.
local function awaits(channels, place, ticket, left_us, missed_us, caller)
  if not missed_us and string.sub(channels, 1, 1) == '2' then
    -- All are noted at once, so that many dead waiters cost no more time than one.
    note_if_missing(channels, place, ticket)
    local line = call('ZRANGE', queue, 0, MAX_PLACES, 'WITHSCORES')
    for at = 1, #line, 2 do
      note_if_missing(channels, line[at], line[at + 1])
    end
    missed_us = now_us
  end
  if not missed_us or now_us < missed_us or now_us >= missed_us + RECONNECT_US then
    return false
  end
  awaited_ms = math.ceil(math.min(left_us, missed_us + RECONNECT_US - now_us) / 1000)
  ask_first_to_look(channels, caller)
  return true
end

-- Returns {claim, remaining_ms, holder, claim, ...} of all waiters that count as alive.
local function living_waiters()
  local line, found = {}, call('ZRANGE', queue, 0, MAX_PLACES, 'WITHSCORES')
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
