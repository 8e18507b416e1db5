#!/usr/bin/env bash
# On free-threaded Python 3.14.7, a threading.local and its values are not freed when the last
# reference goes, but at the next garbage collection. redis-py's Lock keeps its state in such an
# object, so state that is added there outlives the lock (redis-py 8.2.1).
# Seen:
#   with thread_local=False: freed at once
#   with thread_local=True: freed by the collector
# Needs micromamba. No server is contacted.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/python" -c conda-forge \
    'python=3.14.7=*_cp314t' pip
python/bin/python -m pip install --quiet redis==8.2.1

python/bin/python - <<'PYTHON' | tee seen
import gc
import weakref

import redis

gc.disable()
for thread_local in (False, True):
    lock = redis.Redis().lock("orders", thread_local=thread_local)
    lock.local.state = set()
    state = weakref.ref(lock.local.state)
    del lock
    when = "at once" if state() is None else "by the collector"
    gc.collect()
    assert state() is None
    print(f"with {thread_local=}: freed {when}")
PYTHON
diff seen - <<'EXPECTED'
with thread_local=False: freed at once
with thread_local=True: freed by the collector
EXPECTED
