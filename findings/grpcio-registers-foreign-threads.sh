#!/bin/sh
# grpcio 1.86.1: a blocking call leaves an entry in threading.enumerate() for its thread.
#
# While it waits for the response, grpcio calls threading.current_thread(). For a thread that was
# not started by the threading module, Python then creates a dummy Thread, which Python 3.11 and
# 3.12 keep after the thread has ended. grpcio 1.70.0 does not do this.
#
# For fencedlock: the older version of CPython's test_thread_leak counts threads, and fails on etcd
# (tests/contract/test_cpython_threading_suite.py).
#
# Needs Python 3.11 or 3.12. Output seen on 3.11:
#   1.70.0: 0 dummy threads
#   1.86.1: 1 dummy threads
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
"${PYTHON:-python3}" -m venv venv

cat > call.py <<'PY'
import _thread, queue, threading, time
from concurrent.futures import ThreadPoolExecutor
import grpc

server = grpc.server(ThreadPoolExecutor(1))
echo = grpc.unary_unary_rpc_method_handler(lambda request, context: request)
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", {"echo": echo})])
port = server.add_insecure_port("127.0.0.1:0")
server.start()
with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
    call = channel.unary_unary("/test/echo")
    call(b"warm up")
    responses = queue.SimpleQueue()
    _thread.start_new_thread(lambda: responses.put(call(b"hello")), ())
    assert responses.get(timeout=30) == b"hello"
    time.sleep(1)
    count = sum(thread.name.startswith("Dummy") for thread in threading.enumerate())
print(f"{grpc.__version__}: {count} dummy threads")
server.stop(0)
PY

for version in 1.70.0 1.86.1; do
    venv/bin/pip install --quiet --disable-pip-version-check "grpcio==$version"
    venv/bin/python call.py
done | tee seen
printf '1.70.0: 0 dummy threads\n1.86.1: 1 dummy threads\n' | diff - seen
