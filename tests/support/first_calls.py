"""A program that makes the first call of each kind in a new process."""

FIRST_CALLS = """
import faulthandler, sys, threading

faulthandler.dump_traceback_later(50, exit=True)  # so that a hang prints a traceback

main, imported = threading.get_ident(), []

def watch(event, arguments):
    if event == "import" and armed and threading.get_ident() == main:
        imported.append(arguments[0])

armed = False
sys.addaudithook(watch)

import fencedlock
client, other = (fencedlock.connect(sys.argv[1], ttl=5) for _ in range(2))
lock = fencedlock.FairLock("imports", client=client)
theirs = fencedlock.FairLock("imports", client=other)
condition = threading.Condition(lock)
taken, ending = threading.Event(), threading.Event()

def hold():
    with theirs:
        taken.set()
        ending.wait()

def fails(call):
    try:
        call()
    except (RuntimeError, fencedlock.FencedLockError):
        pass

armed = True
client.ping()
with lock, lock:
    lock.renew()
    condition.wait(0.01)
fails(lock.release)
thread = threading.Thread(target=hold, daemon=True)
thread.start()
taken.wait()
assert not lock.acquire(False)
assert not lock.acquire(timeout=0.1)
assert lock.locked()
assert "imports" in [info.name for info in client.locks()]
threading.Timer(0.3, ending.set).start()
lock.acquire()
client.raise_floor(lock.token)
other.force_release("imports")
fails(lock.renew)
fails(lock.release)
thread.join()
kept = fencedlock.Lock("imports/kept", client=client)
kept.acquire()
fails(lambda: kept.release(keep=0.1))
client.close()
other.close()
armed = False
print(imported)
"""
