-- The functions that read the queue and reach its waiters. A script includes this file after now.lua.
--
-- KEYS: see keys.lua
-- A claim's id begins with its client's id and a slash. The client's inbox is the channel
-- <inbox prefix><client id>.
-- channels: 'alone inbox_prefix' in one string. alone is 0 if other servers pass messages on to those
-- who listen there (in a cluster), else 1. It is 2 if the lock's slot has moved here during the hold,
-- so that its waiters still listen at another node.
local MAX_PLACES = 10000 -- one hand-off looks at no more places, so that loops are bounded
local MAX_LOOKED_AT = 100 -- places, where one waiter is looked for that can be reached

-- Returns what an entry of the queue and the last beat of its waiter tell: the claim, for how many
-- µs more it counts as alive (at most its span, even if the clock was set back), since when it does,
-- its span, its floor and its holder. Returns nil for an entry of the first format.
local function waiter(place, ticket)
  local claim, span_ms, floor, holder = string.match(place, '^(%S+) (%d+) (%d+) (.*)$')
  if claim then
    local since_us, seen = string.match(call('HGET', waiters, claim) or '', '^(%d+) (%d+)$')
    since_us, floor = since_us or ticket, seen or floor
    if tonumber(since_us) > now_us then
      since_us = now
    end
    return claim, since_us - now_us + span_ms * 1000, since_us, tonumber(span_ms), floor, holder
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
local function listens(channels, claim)
  if string.sub(channels, 1, 1) == '2' then
    return true
  end
  local counts = redis.pcall('PUBSUB', 'NUMSUB', string.sub(channels, 3) .. string.match(claim, '^[^/]*'))
  if counts[2] == 0 and string.sub(channels, 1, 1) == '0' then
    ask_to_look(channels, claim)
  end
  return counts[2] ~= 0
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
