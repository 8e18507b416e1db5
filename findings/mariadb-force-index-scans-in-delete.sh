#!/usr/bin/env bash
# In MariaDB 10.11.19, adding FORCE INDEX (PRIMARY) to a DELETE of two primary keys turns its range
# access into a scan of the whole table. The hint needs the multi-table form of DELETE. Even at READ
# COMMITTED, the statement then waits for a locked row that it does not name. A join with the list of
# keys looks up each key, and does not wait.
#
# For fencedlock: MySQLFence.prune() deletes through such a join, so that it skips checked rows.
#
# Needs Debian 12 with the libraries that MariaDB uses. The output that we saw is at the end.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill -KILL $(jobs -p) 2>/dev/null; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
apt-get download -qq mariadb-{server,server-core,client,client-core}=1:10.11.19-0+deb12u1
for package in ./*.deb; do dpkg -x "$package" server; done
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check PyMySQL==1.2.4
usr="$folder/server/usr"
export PATH="$usr/bin:$usr/sbin:$PATH"

options=(--no-defaults --basedir="$usr" --datadir="$folder/data" --user="$(id -un)")
mariadb-install-db "${options[@]}" --auth-root-authentication-method=normal >>log
mariadbd "${options[@]}" --socket="$folder/socket" --skip-networking >>log 2>&1 &
for _ in $(seq 120); do
    mariadb --no-defaults -S socket -u root -e "SELECT 1" >/dev/null 2>&1 && break
    sleep 0.5
done

venv/bin/python - <<'PY' | tee seen
import pymysql

deleter, writer = (
    pymysql.connect(unix_socket="socket", user="root", database="test").cursor() for _ in range(2)
)
deleter.execute("CREATE TABLE t (k VARBINARY(2600) PRIMARY KEY, v INT)")
deleter.execute("INSERT INTO t VALUES ('a', 1), ('b', 1), ('c', 1)")
deleter.execute("COMMIT")
deleter.execute("SET innodb_lock_wait_timeout = 0")
deleter.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
writer.execute("UPDATE t SET v = 2 WHERE k = 'b'")
statements = {
    "plain": "DELETE FROM t WHERE k IN (X'61', X'63')",
    "with the hint": "DELETE t FROM t FORCE INDEX (PRIMARY) WHERE k IN (X'61', X'63')",
    "as a join": (
        "DELETE t FROM (SELECT X'61' AS k UNION ALL SELECT X'63') AS wanted "
        "STRAIGHT_JOIN t FORCE INDEX (PRIMARY) ON t.k = wanted.k"
    ),
}
for name, statement in statements.items():
    deleter.execute(f"EXPLAIN {statement}")
    (access,) = [row[3] for row in deleter.fetchall() if row[2] == "t"]
    try:
        outcome = f"{deleter.execute(statement)} rows deleted"
    except pymysql.OperationalError as error:
        outcome = f"error {error.args[0]}"
    deleter.execute("ROLLBACK")
    print(f"{name}: access {access}, {outcome}")
PY
diff seen - <<'SEEN'
plain: access range, 2 rows deleted
with the hint: access ALL, error 1205
as a join: access eq_ref, 2 rows deleted
SEEN
