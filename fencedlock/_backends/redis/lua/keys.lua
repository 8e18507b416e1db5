-- The keys of every script. All belong to one lock and are in one slot. Each has a TTL.
-- docs/protocol.rst describes them for people, and says what other versions may assume.
--
-- KEYS:
-- 1 lock       hash, which stays after a hold and remembers the last one:
--              token     the last token that was issued
--              owner     the claim that holds the lock, or its successor (see release.lua). It is deleted
--                        by a release, and stays if the lease ends without one.
--              holder    'lease_msms host/pid/thread'
--              beat      'token since_us span_ms': the lease of the hold with this token lasts for
--                        span_ms from since_us on. If the hold has no beat, its lease began at its
--                        token, which is a time, and is as long as the holder says.
--              more      there may be more to look at than token, owner, holder and beat. 'q': only
--                        waiters, none of which has sent a beat. 'a': anything of what follows.
--              and if they matter: count (if not 1) and operation; abandoned (1: the hold before
--              ended without a release); ahead (how many µs tokens are ahead of the clock, see
--              raise_floor.lua); uses and last (of a young name, see forgetting.lua)
-- 2 queue      sorted set: 'claim span_ms floor holder' of waiting claims by ticket, which is the
--              time of their arrival, and rises in any case
-- 3 waiters    hash: claim -> 'since_us floor' of its last beat. Before the first beat, a waiter
--              counts as alive for span_ms after its ticket. A third number is the time at which the
--              waiter was missed after a failover (see queue.lua).
-- 4 withdrawn  sorted set: claims that were given up, by the server's time until which their
--              packets may still arrive
local lock, queue, waiters, withdrawn = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local MAX_TOKEN = 9007199254740991 - 2 * @batch@ -- Lua counts the batch after it exactly
-- scripts.py fills in both values. The TTL is set on the first grant of each period, which is an
-- eighth of the TTL. So at least seven eighths are left after the last use.
local MEMORY_MS = '@memory_ms@'
local PERIOD_US = @period_us@
-- Two grants differ by at least this much, because a client may hand the lock to its other threads,
-- each with a token of its own.
local BATCH = @batch@

-- The queue lives for the longest possible span of a waiter, counted from the last write. If its
-- TTL were the span of the last writer, a short lease would delete the place of a longer one.
local QUEUE_TTL_MS = '10000'
local MAX_SPAN_MS = 10000

local call = redis.call
if #KEYS == 1 then
  -- While a slot is half moved, a cluster runs scripts with one key only. The others count as empty.
  call = function(command, key, ...)
    if key then
      return redis.call(command, key, ...)
    end
    return command == 'TIME' and redis.call(command) or (command == 'ZRANGE' or command == 'ZPOPMIN') and {} or 0
  end
end
