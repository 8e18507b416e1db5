-- This guard is prepended to the first line of a user's script, without these comments.
--
-- KEYS[1] is the resource's fence, a hash with the fields token and lock. The user's keys follow.
-- ARGV[1] is the token and ARGV[2] is its lock. ARGV[3] is the minimum time in ms that a fence
-- lives after its last use, or 0 if the fence never expires. If it is negative, the fence protects
-- nothing and always expires. ARGV[4] repeats the name of the fence, and the user's arguments
-- follow. A call without arguments does nothing, and only loads the script.
--
-- A fence has a TTL only if INFO rules out eviction. If the server may evict a key without a TTL,
-- the guard returns the error FENCEDLOCKEVICTS <policy>. INFO is slow, so it is read only for a new
-- token or TTL.
--
-- If the client has changed KEYS[1], the guard returns the error FENCEDLOCKRENAMED.
--
-- If the token is refused, the guard changes nothing and returns the error FENCEDLOCKSTALE <token>
-- or FENCEDLOCKOTHER <lock in hex>. A hash that has a token but no field 'lock' belongs to a lock
-- and is not a fence, so the guard returns FENCEDLOCKSAMEKEY <key>. Otherwise the user's script
-- runs as a function and sees only its own keys and arguments.
--
-- The fence's TTL is extended in large steps, because each change of the key breaks the WATCH of
-- another thread, even if the token does not increase.
-- Tokens are compared as decimal strings, because Lua's numbers are not precise enough.
-- The TTL is formatted, because Redis 7.2.0 to 7.2.4 would write a round number as 1e+8.
do
    if #ARGV == 0 then return end;
    if KEYS[1] ~= ARGV[4] then return redis.error_reply('FENCEDLOCKRENAMED key') end;
    local token, lock = unpack(redis.call('HMGET', KEYS[1], 'token', 'lock'));
    if lock and lock ~= ARGV[2] then
        return redis.error_reply('FENCEDLOCKOTHER ' .. string.gsub(lock, '.', function(byte)
            return string.format('%02x', string.byte(byte))
        end))
    end;
    if token and not lock then return redis.error_reply('FENCEDLOCKSAMEKEY ' .. KEYS[1]) end;
    if token and (#token > #ARGV[1] or (#token == #ARGV[1] and token > ARGV[1])) then
        return redis.error_reply('FENCEDLOCKSTALE ' .. token)
    end;
    local life_ms, left_ms = tonumber(ARGV[3]), redis.call('PTTL', KEYS[1]);
    local is_due = left_ms >= 0 and left_ms < life_ms;
    if life_ms >= 0 and (token ~= ARGV[1] or is_due) then
        local is_shown, memory = pcall(redis.call, 'INFO', 'memory');
        memory = is_shown and memory or '';
        local policy = string.match(memory, '\nmaxmemory_policy:(%S+)') or 'volatile';
        if policy ~= 'noeviction' and not string.find(memory, '\nmaxmemory:0%s') then
            if not string.find(policy, '^volatile') then
                return redis.error_reply('FENCEDLOCKEVICTS ' .. policy)
            end;
            life_ms = 0
        end;
        is_due = left_ms < life_ms
    end;
    if token ~= ARGV[1] then redis.call('HSET', KEYS[1], 'token', ARGV[1], 'lock', ARGV[2]) end;
    if life_ms == 0 and left_ms >= 0 then redis.pcall('PERSIST', KEYS[1]) end;
    if life_ms < 0 or life_ms > 0 and is_due then
        redis.call('PEXPIRE', KEYS[1], string.format('%.0f', 2 * math.abs(life_ms)))
    end;
end;
local function theirs(list, first)
    local own = {};
    for i = first, #list do own[i - first + 1] = list[i] end;
    return own;
end;
local KEYS, ARGV = theirs(KEYS, 2), theirs(ARGV, 5);
return (function()
