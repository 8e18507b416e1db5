-- All operations on a pool: a semaphore, a read-write lock or an election. core/pools.py has its rules.
-- scripts.py makes one script of this text for each operation. It has the KEYS, ARGV and answers of
-- the lock's script of that name, with these differences:
-- - a holder is 'lease_msms kind,value,permits host/pid/thread'; permits is 0 to read and -1 to write;
-- - a grant, also by a message, ends with its share: 'floor,slot,slot...';
-- - the count of renew is the number of permits that the hold keeps;
-- - 'refused kind limit' answers a claim that does not suit the name.
--
-- Fields of the lock's hash besides token, ahead and abandoned (which is about the last writer):
--   kind, limit, and 'value N' for each value that handles may have
--   'held <claim>'  'token share permits until_us operation host/pid/thread'
--   pool            'at_us soonest_us used writer slots tokens', so that few calls read all holds:
--                   the time of the last call, a time before which no lease ends, the number of held
--                   permits, the writer's claim or '', 1 or 0 for each slot, and the held tokens in order
--@include keys
--@include now
local OPERATION, claim, format = '@operation@', ARGV[1], string.format
local HOLD = '^(%d+) (%S+) (%S+) (%d+) (%d+) (.*)$'
local DEMAND = '^(%d+)ms (%a+),(%d+),(%S+) (.*)$'
local has_demand = OPERATION == 'acquire' or OPERATION == 'set_limit'
local lease_ms, wanted_kind, value, wanted, who = string.match(has_demand and ARGV[4] or '', DEMAND)
if has_demand and now_us > tonumber(ARGV[3]) or OPERATION == 'renew' and now_us > tonumber(ARGV[4]) then
  return { ok = 'late ' .. now }
end
local kind, limit, issued, ahead_us, abandoned, pool, own, is_known = unpack(call(
  'HMGET', lock, 'kind', 'limit', 'token', 'ahead', 'abandoned', 'pool', 'held ' .. (claim or ''), 'value ' .. (value or '')))
local at_us, soonest_us, used, writer, slots, tokens = string.match(pool or '0 0 0   ', '^([^ ]+) ([^ ]+) ([^ ]+) ([^ ]*) ([^ ]*) (.*)')
at_us = tonumber(at_us)

-- The ordinary grant and release of one permit or a reader, spelt out as in acquire.lua: nobody waits
-- or writes, no lease has ended, and the last call was in this period.
if writer == '' and at_us <= now_us and at_us >= now_us - now_us % PERIOD_US and (tokens == '' or now_us < tonumber(soonest_us)) then
  if OPERATION == 'acquire' and kind == wanted_kind and is_known and not (own or ahead_us) and string.sub(ARGV[5], 1, 1) ~= 'b'
    and (wanted == '0' or wanted == '1' and used + 1 <= tonumber(limit)) and math.max(issued, ARGV[2]) + BATCH <= now_us
    and call('EXISTS', queue, withdrawn) == 0 then
    local share, until_us = string.match(tokens, '^%d+') or '0', format('%d', now_us + lease_ms * 1000)
    if wanted == '1' then
      local free = string.find(slots, '0', 1, true) or #slots + 1
      slots = string.sub(slots, 1, free - 1) .. '1' .. string.sub(slots, free + 1)
      share, used = share .. format(',%d', free - 1), format('%d', used + 1)
    end
    soonest_us = (tokens == '' or until_us - soonest_us < 0) and until_us or soonest_us
    call('HSET', lock, 'token', now, 'held ' .. claim, now .. ' ' .. share .. ' ' .. wanted .. ' ' .. until_us .. ' 0 ' .. who,
      'pool', now .. ' ' .. soonest_us .. ' ' .. used .. '  ' .. slots .. ' ' .. tokens .. now .. ' ')
    return { ok = 'granted ' .. now .. ' ' .. now .. ' ' .. lease_ms .. ' ' .. abandoned .. ' ' .. share }
  elseif OPERATION == 'release' and own and ARGV[3] == '0' then
    local token, slot = string.match(own, '^([^ ]+) %d+,?(%d*) ')
    if token == ARGV[2] and call('EXISTS', queue) == 0 then
      local from, to = string.find(tokens, token, 1, true)
      if slot ~= '' then
        slots, used = string.sub(slots, 1, slot) .. '0' .. string.sub(slots, slot + 2), format('%d', used - 1)
      end
      call('HDEL', lock, 'held ' .. claim)
      call('HSET', lock, 'pool', now .. ' ' .. soonest_us .. ' ' .. used .. '  ' .. slots .. ' ' .. string.sub(tokens, 1, from - 1) .. string.sub(tokens, to + 2))
      return { ok = 'released' }
    end
  end
end

--@include queue
if not kind and has_demand then
--@include lease
  local held = call('HMGET', lock, 'owner', 'holder', 'beat')
  if held[1] and left_of_lease(issued, held[2], held[3]) > 0 or issued and call('EXISTS', queue) == 1 then
    return { ok = 'refused lock 0' }
  end
  kind, limit, is_known, abandoned = wanted_kind, value, true, '0'
  call('HSET', lock, 'kind', kind, 'limit', limit, 'value ' .. value, '', 'more', 'a', 'abandoned', '0')
  call('HDEL', lock, 'owner')
  call('PEXPIRE', lock, MEMORY_MS)
elseif not has_demand then
  call('HDEL', lock, 'nothing') -- after this write, the others are allowed at maxmemory
end
limit, issued, ahead_us, wanted = tonumber(limit), issued or '0', tonumber(ahead_us) or 0, tonumber(wanted)
soonest_us, used = tonumber(soonest_us), tonumber(used)

-- Frees all but the first slots of a share, and returns what is left of it.
local function keep_slots(share, count)
  return (string.gsub(share, ',(%d+)', function(slot)
    count = count - 1
    if count < 0 then
      slots, used = string.sub(slots, 1, slot) .. '0' .. string.sub(slots, slot + 2), used - 1
      return ''
    end
  end))
end

-- Ends a hold. If it is the writer's, later holders are told how_abandoned.
local function remove(owner, hold, how_abandoned)
  local token, share = string.match(hold, '^(%d+ )(%S+)')
  local from, to = string.find(tokens, token, 1, true)
  call('HDEL', lock, 'held ' .. owner)
  tokens = string.sub(tokens, 1, from - 1) .. string.sub(tokens, to + 1)
  keep_slots(share, 0)
  if owner == writer then
    writer, abandoned = '', how_abandoned
  end
end

local function save(reply)
  call('HSET', lock, 'token', issued, 'abandoned', abandoned, 'pool',
    now .. format(' %d %d ', soonest_us, used) .. writer .. ' ' .. slots .. ' ' .. tokens)
  if at_us < now_us - now_us % PERIOD_US and call('PTTL', lock) < tonumber(MEMORY_MS) then
    call('PEXPIRE', lock, MEMORY_MS)
  end
  return reply and { ok = reply }
end

local function fits(permits)
  return permits < 0 and tokens == '' or permits >= 0 and writer == '' and used + permits <= limit
end

-- Makes the claim a holder, and returns its token and its share. For the token, see grant.lua.
local function grant(owner, holder, until_us, floor)
  local _, _, _, permits, who = string.match(holder, DEMAND)
  local above = math.max(issued + BATCH - 1, floor + BATCH - 1, now_us + ahead_us - 1)
  local share = string.match(tokens, '^%d+') or '0'
  for _ = 1, tonumber(permits) do
    local free = string.find(slots, '0', 1, true) or #slots + 1
    slots = string.sub(slots, 1, free - 1) .. '1' .. string.sub(slots, free + 1)
    share, used = share .. format(',%d', free - 1), used + 1
  end
  issued = above < now_us and now or format('%d', above + 1)
  call('HSET', lock, 'held ' .. owner, issued .. ' ' .. share .. ' ' .. permits .. format(' %d 0 ', until_us) .. who)
  soonest_us = tokens == '' and until_us or math.min(soonest_us, until_us)
  tokens, writer = tokens .. issued .. ' ', permits == '-1' and owner or writer
  return issued, share
end

-- Grants to waiters in their order, as hand_off does. Returns true if one is left that lacks room.
local function serve(channels)
  local passed_over = 0
  for _ = 1, MAX_PLACES do
    local place, ticket = unpack(call('ZRANGE', queue, passed_over, passed_over, 'WITHSCORES'))
    if not place then
      return false
    end
    local owner, left_us, _, _, floor, holder = waiter(place, ticket)
    local permits = owner and left_us > 0 and tonumber(string.match(holder, '^%S+ %a+,%d+,(%S+)') or '')
    if permits and owner ~= claim and not listens(channels, owner) then
      passed_over = passed_over + 1
    elseif permits and not fits(permits) then
      return true
    else
      call('ZREM', queue, place)
      call('HDEL', waiters, owner or '')
      if permits then
        local token, share = grant(owner, holder, now_us + left_us, floor)
        publish(channels, string.match(owner, '^[^/]*'), owner .. ' ' .. token .. ' ' .. abandoned .. ' ' .. share)
      end
    end
  end
  return true
end

-- Lets the caller's hold last until this time. Returns its token and its share.
local function extend(until_us, operation, count)
  local token, share, permits, before_us, stored, who = string.match(own, HOLD)
  if operation < tonumber(stored) then
    until_us, operation = math.max(until_us, before_us), stored
  elseif count < tonumber(permits) then
    share, permits = keep_slots(share, count), count
  end
  soonest_us = math.min(soonest_us, until_us)
  call('HSET', lock, 'held ' .. claim, table.concat({ token, share, permits, format('%d', until_us), operation, who }, ' '))
  return token, share
end

if has_demand then
  local is_set = OPERATION == 'set_limit' and ARGV[2] == 'set'
  if kind ~= wanted_kind or not (is_known or is_set) or OPERATION == 'acquire' and wanted > limit and limit > 0 then
    return { ok = format('refused %s %d', kind, limit) }
  elseif OPERATION == 'acquire' and math.max(issued, ARGV[2]) >= MAX_TOKEN then
    return redis.error_reply('ERR fencedlock: a token of this lock, or the floor, is too great to be counted exactly')
  end
end

local holds, is_forced = {}, false
if tokens ~= '' and (now_us >= soonest_us or now_us < at_us or OPERATION == 'inspect' or OPERATION == 'force_release') then
  local fields = call('HGETALL', lock)
  soonest_us, own = MAX_TOKEN, nil
  for at = 1, #fields, 2 do
    local owner, hold = string.match(fields[at], '^held (.*)'), fields[at + 1]
    if owner then
      local token, share, permits, until_us, operation, who = string.match(hold, HOLD)
      if now_us < at_us then -- the clock was set back, which must not make a lease longer
        until_us = format('%d', until_us + now_us - at_us)
        hold = table.concat({ token, share, permits, until_us, operation, who }, ' ')
        call('HSET', lock, fields[at], hold)
      end
      if tonumber(until_us) <= now_us or OPERATION == 'force_release' and token == ARGV[1] then
        remove(owner, hold, '1')
        call('HSET', lock, 'lost', token)
        is_forced = is_forced or tonumber(until_us) > now_us
      else
        soonest_us, own = math.min(soonest_us, until_us), owner == claim and hold or own
        holds[#holds + 1] = { owner, who, token, permits, share, until_us - now_us, token - ahead_us }
      end
    end
  end
  save()
end

if OPERATION == 'acquire' then
  local mode, place, until_us = string.sub(ARGV[5], 1, 1), ARGV[6], now_us + lease_ms * 1000
  local ticket, is_blocked, token, share
  if not own and call('EXISTS', queue, withdrawn) > 0 then
    if call('ZSCORE', withdrawn, claim) then
      return { ok = 'gone' }
    end
    ticket = call('ZSCORE', queue, place)
    if ticket then
      call('HDEL', waiters, claim)
      call('HSET', waiters, claim, now .. ' ' .. ARGV[2])
      call('PEXPIRE', waiters, QUEUE_TTL_MS)
    end
    is_blocked = serve(string.sub(ARGV[5], 4))
    own = ticket and call('HGET', lock, 'held ' .. claim)
  end
  if own then
    token, share = extend(until_us, -1)
  elseif mode == 'b' and not ticket then
    return save('gone')
  elseif not ticket and (not is_blocked and fits(wanted) or wanted == 0 and string.match(writer, '.*/') == string.match(claim, '.*/')) then
    token, share = grant(claim, ARGV[4], until_us, ARGV[2])
  elseif mode == 't' then
    return save('busy')
  else
    if not ticket then
      local last = tonumber(call('ZRANGE', queue, '-1', '-1', 'WITHSCORES')[2]) or 0
      call('ZADD', queue, last < now_us and now or format('%d', last + 1), place)
    end
    call('PEXPIRE', queue, QUEUE_TTL_MS)
    return save(format('waiting %s %d', issued, tokens == '' and MAX_SPAN_MS or (soonest_us - now_us) / 1000 + 1))
  end
  return save('granted ' .. now .. ' ' .. token .. ' ' .. lease_ms .. ' ' .. abandoned .. ' ' .. share)
end

local is_ours = own and string.match(own, '^%d+') == ARGV[2]
if OPERATION == 'renew' then -- ARGV[7] is channels
  if not is_ours then
    return { ok = 'lost ' .. now }
  end
  extend(now_us + ARGV[3] * 1000, tonumber(ARGV[5]), tonumber(ARGV[6]))
  if call('PTTL', lock) < tonumber(ARGV[3]) then
    call('PEXPIRE', lock, ARGV[3])
  end
  serve(ARGV[7])
  return save('renewed ' .. now .. ' ' .. ARGV[3])
elseif OPERATION == 'inspect' then
  return { kind or 'lock', limit or 0, holds, living_waiters() }
end

--@include tombstone
local reply, channels = is_forced and 'forced' or 'lost', ARGV[2]
if OPERATION == 'release' then
  add_tombstone(claim, tonumber(ARGV[3]))
  if is_ours and ARGV[5] then -- a lost hold keeps its permits for the lock_delay
    extend(now_us + ARGV[6] * 1000, 2 ^ 31, math.huge)
  elseif own then
    remove(claim, own, is_ours and '0' or '1')
  end
  reply, channels = is_ours and 'released' or 'lost ' .. (kind and call('HGET', lock, 'lost') ~= ARGV[2] and ARGV[2] or 0), ARGV[4]
elseif OPERATION == 'withdraw' then
  call('ZREM', queue, ARGV[4])
  call('HDEL', waiters, claim)
  add_tombstone(claim, tonumber(ARGV[2]))
  if own then
    remove(claim, own, abandoned)
  end
  reply, channels = 'withdrawn', ARGV[3]
elseif OPERATION == 'set_limit' then -- ARGV: claim, 'set' or 'add', not_after_us, holder, channels
  if not (withdrawn and call('ZSCORE', withdrawn, claim)) then
    limit = ARGV[2] == 'set' and wanted or limit + wanted
    call('HSET', lock, 'limit', format('%d', limit), format('value %d', ARGV[2] == 'set' and limit or value), '')
    add_tombstone(claim, tonumber(ARGV[3]))
  end
  reply, channels = 'gone', ARGV[5]
end
if not kind then -- the server has lost its data, or the name is that of a lock
  return { ok = reply }
end
serve(channels)
return save(reply)
