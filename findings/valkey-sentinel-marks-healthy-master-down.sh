#!/usr/bin/env bash
# After SENTINEL FAILOVER, the sentinel of Valkey 9.1.0 takes the old master for subjectively down
# for a moment, although that master is healthy. It never announces +sdown, but it does announce
# -sdown when it clears the flag.
#
# For fencedlock: _backends/redis/sentinels.py tells a planned failover from the failover of a dead
# master by the flag o_down, and not by s_down.
#
# Needs micromamba and the ports 8420 to 8422. The output that we saw is at the end.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/server" -c conda-forge valkey-server=9.1.0
PATH=$folder/server/bin:$PATH

valkey-server --port 8420 --save "" --repl-diskless-sync-delay 0 >master.log &
valkey-server --port 8421 --save "" --replicaof 127.0.0.1 8420 >replica.log &
until valkey-cli -p 8420 INFO replication 2>/dev/null | grep -q state=online; do sleep 0.1; done
cat >sentinel.conf <<'CONF'
port 8422
sentinel monitor service 127.0.0.1 8420 1
sentinel down-after-milliseconds service 5000
CONF
valkey-server sentinel.conf --sentinel >sentinel.log &
sleep 8
valkey-cli -p 8422 SENTINEL FAILOVER service
until grep -q +switch-master sentinel.log; do sleep 0.1; done
grep -Eo '[-+](try-failover|sdown|odown) master service .*|\+switch-master.*' sentinel.log | tee seen
diff seen - <<'SEEN'
+try-failover master service 127.0.0.1 8420
-sdown master service 127.0.0.1 8420
+switch-master service 127.0.0.1 8420 127.0.0.1 8421
SEEN
