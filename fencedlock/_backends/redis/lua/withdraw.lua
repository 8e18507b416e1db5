-- Withdraws a claim that nobody waits for any more. The script removes the claim's queue entry and
-- its grant, and leaves a tombstone so that requests still in flight are refused.
--
-- KEYS: see keys.lua
-- ARGV: 1 claim, 2 tombstone_until_us (0 if no request of this claim is outstanding),
--       3 channels (see queue.lua), 4 the claim's entry in the queue, or '', or the owner of the
--       detached hold that the claim tried to attach, so that others can attach that hold again
-- Replies: withdrawn
-- ZREM comes first, so that the script also works at maxmemory.
--@include keys
local stored_format = call('HGET', lock, 'format')
--@include format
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
  -- No work was done under this grant. If the previous hold was abandoned, the next holder must
  -- still learn of that.
  was.abandoned = was.hold_abandoned
  hand_off(was, channels)
end
settle(was)
return answer('withdrawn')
