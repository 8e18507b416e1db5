"""RedisFence with single commands, a Lua script and a pipeline."""

import fencedlock
import redis
from fencedlock.fencing.redis import RedisFence

fencedlock.configure("embedded://")
db = redis.from_url("redis://localhost:6379/0", decode_responses=True)
fence = RedisFence()

with fencedlock.FairLock("accounts/a") as token:
    fence.set(db, token, "{accounts/a}:balance", 100)
    fence.hset(db, token, "{accounts/a}:owner", {"name": "Ada"})
    fence.delete(db, token, "{accounts/a}:draft")

# A Lua script
withdraw = fence.script("""
    local balance = tonumber(redis.call('GET', KEYS[1]))
    if balance < tonumber(ARGV[1]) then
        return redis.error_reply('insufficient funds')
    end
    return redis.call('DECRBY', KEYS[1], ARGV[1])
""")

with fencedlock.FairLock("accounts/a") as token:
    balance = withdraw(db, token, ["{accounts/a}:balance"], [30])

print(balance)  # prints: 70


# A pipeline, which is retried after a conflict
def deposit(token, amount):
    while True:
        with db.pipeline() as pipeline:
            fence.check(pipeline, token)
            balance = int(pipeline.get("{accounts/a}:balance"))
            pipeline.multi()
            pipeline.set("{accounts/a}:balance", balance + amount)
            try:
                pipeline.execute()
                return
            except redis.WatchError:
                continue


with fencedlock.FairLock("accounts/a") as token:
    deposit(token, 30)

print(db.get("{accounts/a}:balance"))  # prints: 100
