#!/usr/bin/env bash
# In MariaDB 10.11.19 with Galera 26.4.23, an UPDATE that leaves a row unchanged does not conflict
# with an open transaction that has changed the row on another node. Both transactions commit, even
# if the first one also writes another row. Changing the row and then changing it back does conflict.
#
# For fencedlock: MySQLFence changes its row twice when it checks a token that it has seen before.
#
# Needs Debian 12 with rsync, lsof and the libraries that MariaDB uses, an ordinary user, and the
# ports 8430 to 8435. The output that we saw is at the end.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill -KILL $(jobs -p) 2>/dev/null; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
apt-get download -qq mariadb-{server,server-core,client,client-core}=1:10.11.19-0+deb12u1 \
    galera-4=26.4.23-0+deb12u1
for package in ./*.deb; do dpkg -x "$package" server; done
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check PyMySQL==1.2.4
usr="$folder/server/usr"
export PATH="$usr/bin:$usr/sbin:$PATH"

start() { # name, first port, address of a peer
    mariadbd --no-defaults --basedir="$usr" --datadir="$folder/$1" --socket="$folder/$1.sock" \
        --skip-networking --binlog-format=ROW --wsrep-on=ON \
        --wsrep-provider="$usr/lib/galera/libgalera_smm.so" --wsrep-cluster-address="gcomm://$3" \
        --wsrep-node-address="127.0.0.1:$2" --wsrep-sst-receive-address="127.0.0.1:$(($2 + 2))" \
        --wsrep-provider-options="gmcast.listen_addr=tcp://127.0.0.1:$2;gcache.size=16M" >>log 2>&1 &
    for _ in $(seq 240); do
        mariadb --no-defaults -S "$1.sock" -u root -e "SHOW STATUS LIKE 'wsrep_local_state_comment'" \
            2>/dev/null | grep Synced >/dev/null && return
        sleep 0.5
    done
    tail -n 30 log
    return 1
}
mariadb-install-db --no-defaults --basedir="$usr" --datadir="$folder/a" \
    --auth-root-authentication-method=normal >>log
mkdir b
start a 8430 ""
start b 8433 127.0.0.1:8430

venv/bin/python - <<'PY' | tee seen
import pymysql

a, b = (
    pymysql.connect(
        unix_socket=f"{name}.sock", user="root", database="test", init_command="SET wsrep_sync_wait = 7"
    ).cursor()
    for name in "ab"
)
a.execute("CREATE TABLE t (id INT PRIMARY KEY, token INT)")
a.execute("CREATE TABLE other (id INT PRIMARY KEY)")
for row, values in enumerate(([5], [4], [4, 5])):
    a.execute("INSERT INTO t VALUES (%s, 5)", (row,))
    a.execute("COMMIT")
    assert b.execute("UPDATE t SET token = 6 WHERE id = %s", (row,)) == 1
    for value in values:
        a.execute("UPDATE t SET token = %s WHERE id = %s", (value, row))
    a.execute("INSERT INTO other VALUES (%s)", (row,))
    a.execute("COMMIT")
    try:
        b.execute("COMMIT")
        print(f"from 5 to {values}: both commit")
    except pymysql.OperationalError as error:
        print(f"from 5 to {values}: error {error.args[0]} on the other node")
PY
diff seen - <<'SEEN'
from 5 to [5]: both commit
from 5 to [4]: error 1213 on the other node
from 5 to [4, 5]: error 1213 on the other node
SEEN
