#!/usr/bin/env bash
# Kvrocks 2.14.0 sends the status reply of a Lua script as a bulk string, although it sends the
# status reply of a plain command as a simple string. Redis sends a simple string for both.
#
# For fencedlock: _backends/redis/wire.py accepts both forms.
#
# Needs micromamba and the port 8410. The output that we saw is at the end.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/server" -c conda-forge kvrocks=2.14.0
server/bin/kvrocks --bind 127.0.0.1 --port 8410 --dir "$folder/data" >log 2>&1 &

python3 - <<'PY' | tee seen
import socket, time

for _ in range(300):
    try:
        server = socket.create_connection(("127.0.0.1", 8410), timeout=30)
        break
    except ConnectionRefusedError:
        time.sleep(0.1)
for command in (
    ["SET", "k", "v"],
    ["EVAL", "return redis.call('SET', KEYS[1], 'v')", "1", "k"],
    ["EVAL", "return {ok='fine'}", "0"],
):
    words = "".join(f"${len(word)}\r\n{word}\r\n" for word in command)
    server.sendall(f"*{len(command)}\r\n{words}".encode())
    print(*command, "->", server.recv(1000))
PY
diff seen - <<'SEEN'
SET k v -> b'+OK\r\n'
EVAL return redis.call('SET', KEYS[1], 'v') 1 k -> b'$2\r\nOK\r\n'
EVAL return {ok='fine'} 0 -> b'$4\r\nfine\r\n'
SEEN
