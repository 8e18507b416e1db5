#!/usr/bin/env bash
# Pgpool-II 4.3.5 gives the comment /*NO LOAD BALANCE*/ no meaning of its own. By default, any
# leading comment keeps a SELECT on the primary. With allow_sql_comments = on, no comment does.
# Seen:
#   off: standby primary primary    (no comment, /*NO LOAD BALANCE*/, /*hello*/)
#   on: standby standby standby
# Needs Debian 12 with libpq5, micromamba, an ordinary user, and the ports 18400 to 18405.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill -INT $(jobs -p) 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/server" -c conda-forge postgresql=16.4
apt-get download -qq pgpool2=4.3.5-1+deb12u1 libmemcached11 libhashkit2
for package in ./*.deb; do dpkg -x "$package" pool; done
export PATH="$folder/server/bin:$PATH" PGHOST=127.0.0.1 PGUSER=postgres

wait_for() {
    for _ in $(seq 300); do psql -p "$1" -c '' 2>/dev/null && return; sleep 0.1; done
    return 1
}

initdb -D primary -U postgres -A trust --no-sync >/dev/null
postgres -D primary -p 18400 -k '' 2>>log &
wait_for 18400
pg_basebackup -p 18400 -D standby -R -c fast --no-sync
postgres -D standby -p 18401 -k '' 2>>log &
wait_for 18401

touch pcp.conf
port=18402
for setting in off on; do
    cat >"$setting.conf" <<CONF
allow_sql_comments = $setting
backend_clustering_mode = 'streaming_replication'
backend_hostname0 = '127.0.0.1'
backend_port0 = 18400
backend_weight0 = 0
backend_hostname1 = '127.0.0.1'
backend_port1 = 18401
backend_weight1 = 1
listen_addresses = '127.0.0.1'
port = $port
pcp_listen_addresses = ''
pcp_port = $((port + 1))
socket_dir = '$folder'
pcp_socket_dir = '$folder'
logdir = '$folder'
pid_file_name = '$folder/$setting.pid'
pool_passwd = ''
sr_check_user = 'postgres'
num_init_children = 2
CONF
    LD_LIBRARY_PATH="$folder/pool/usr/lib/$(uname -m)-linux-gnu" \
        pool/usr/sbin/pgpool -n -f "$folder/$setting.conf" -F "$folder/pcp.conf" 2>>log &
    wait_for $port
    query="SELECT CASE current_setting('in_hot_standby') WHEN 'on' THEN 'standby' ELSE 'primary' END"
    line="$setting:"
    for comment in '' '/*NO LOAD BALANCE*/' '/*hello*/'; do
        line+=" $(psql -p $port -Atc "$comment $query")"
    done
    echo "$line" | tee -a seen
    port=$((port + 2))
done
diff seen - <<'SEEN'
off: standby primary primary
on: standby standby standby
SEEN
