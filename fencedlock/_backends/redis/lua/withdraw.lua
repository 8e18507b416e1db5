-- Forgets a claim that nobody waits for any more.
-- It removes its place and its grant, and has its packets refused that are still under way.
--
-- KEYS: see keys.lua
-- ARGV: 1 claim, 2 tombstone_until_us (0: no packet of this claim is unanswered),
--       3 channels (see hand_off.lua), 4 the claim's entry in the queue, or '', or the owner of the
--       detached hold that the claim has asked for, which others can attach then
-- Answers: withdrawn
-- ZREM comes first, so that the script also works at maxmemory.
--@include keys
--@include now
--@include lease
--@include grant
--@include hand_off
--@include tombstone
local claim, tombstone_until_us, channels = ARGV[1], tonumber(ARGV[2]), ARGV[3]

call('ZREM', queue, ARGV[4])
call('HDEL', waiters, claim)
add_tombstone(claim, tombstone_until_us)
local was = read_lock()
if was.owner == claim and string.sub(ARGV[4], 1, 9) == 'detached:' then
  call('HSET', lock, 'owner', ARGV[4])
elseif was.owner == claim then
  -- Nobody worked under this grant. If the hold before it was abandoned, the next holder still has
  -- to learn of that.
  was.abandoned = was.hold_abandoned
  hand_off(was, channels)
end
settle(was)
return answer('withdrawn')
