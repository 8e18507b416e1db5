#!/usr/bin/env bash
# After PostgreSQL 16.4 has ended a session behind PgBouncer 1.18.0, commit() and rollback() of
# psycopg 3.3.11 raise InternalError without a SQLSTATE. The server's reason is lost. execute()
# reports that reason, and on a direct connection all three methods do.
#
# For fencedlock: fencing/_drivers/postgresql.py treats this error as a closed connection.
#
# Needs Debian 12 with libevent and c-ares, micromamba, an ordinary user, and the ports 8440 and
# 8441. The output that we saw is at the end.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill -INT $(jobs -p) 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/server" -c conda-forge postgresql=16.4
apt-get download -qq pgbouncer=1.18.0-1+deb12u2
dpkg -x ./*.deb pool
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check 'psycopg[binary]==3.3.11'
server/bin/initdb -D data -U postgres -A trust --no-sync >/dev/null
server/bin/postgres -D data -p 8440 -k '' 2>>log &
cat >pool.ini <<'CONF'
[databases]
postgres = host=127.0.0.1 port=8440 user=postgres
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = 8441
unix_socket_dir =
auth_type = any
pool_mode = transaction
CONF
pool/usr/sbin/pgbouncer pool.ini 2>>log &
for _ in $(seq 300); do server/bin/pg_isready -q -h 127.0.0.1 -p 8440 && break; sleep 0.1; done

venv/bin/python - <<'PY' | tee seen
import select
import psycopg

def error_of(port, call):
    connection = psycopg.connect(host="127.0.0.1", port=port, user="postgres")
    connection.execute("SET LOCAL idle_in_transaction_session_timeout = 200")
    closed = select.poll()
    closed.register(connection, select.POLLRDHUP)
    assert closed.poll(30_000)
    try:
        call(connection)
    except psycopg.Error as error:
        return f"{type(error).__name__}, {error.sqlstate}, {str(error).splitlines()[0]}"

for route, port in (("direct", 8440), ("PgBouncer", 8441)):
    print(route, "execute:", error_of(port, lambda connection: connection.execute("SELECT 1")))
    print(route, "commit:", error_of(port, psycopg.Connection.commit))
    print(route, "rollback:", error_of(port, psycopg.Connection.rollback))
PY
diff seen - <<'SEEN'
direct execute: IdleInTransactionSessionTimeout, 25P03, terminating connection due to idle-in-transaction timeout
direct commit: IdleInTransactionSessionTimeout, 25P03, terminating connection due to idle-in-transaction timeout
direct rollback: IdleInTransactionSessionTimeout, 25P03, terminating connection due to idle-in-transaction timeout
PgBouncer execute: IdleInTransactionSessionTimeout, 25P03, terminating connection due to idle-in-transaction timeout
PgBouncer commit: InternalError, None, received 2 results from command 'COMMIT'
PgBouncer rollback: InternalError, None, received 2 results from command 'ROLLBACK'
SEEN
