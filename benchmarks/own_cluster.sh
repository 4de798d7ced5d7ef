#!/bin/sh
# Starts a practice cluster for docs/own_cluster.md#test-your-failover, without labkit: etcd, three servers under Patroni,
# HAProxy, and PgBouncer in front of HAProxy. All listen on loopback, with the password "secret". Do not run it as root.
#
#   benchmarks/own_cluster.sh up FOLDER      needs etcd, patroni, haproxy, pgbouncer and initdb on the PATH
#   benchmarks/own_cluster.sh down FOLDER
#
# Ports from BASE (6400): +1 to +3 the servers, +10 HAProxy, +11 PgBouncer. Data: FOLDER/PORT.
set -eu
verb=$1 base=${BASE:-6400}
mkdir -p "$2" && cd "$2"

start() {
    name=$1 && shift
    "$@" >"$name.log" 2>&1 </dev/null &
    echo $! >"$name.pid"
}

if [ "$verb" = down ]; then
    for file in pgbouncer.pid haproxy.pid patroni-*.pid etcd.pid; do
        [ -f "$file" ] || continue
        kill "$(cat "$file")" || true
        for _ in $(seq 100); do kill -0 "$(cat "$file")" 2>/dev/null && sleep 0.1; done
        rm "$file"
    done
    exit 0
fi

store=127.0.0.1:$((base + 20)) peer=http://127.0.0.1:$((base + 21))
start etcd etcd --data-dir etcd --listen-client-urls "http://$store" --advertise-client-urls "http://$store" \
    --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --initial-cluster "default=$peer"

cat >haproxy.cfg <<END
listen primary
    bind 127.0.0.1:$((base + 10))
    timeout connect 2s
    timeout client 30m
    timeout server 30m
    option httpchk GET /primary
    default-server inter 1s fall 2 rise 2 on-marked-down shutdown-sessions
END
for n in 1 2 3; do
    port=$((base + n)) api=$((base + 30 + n))
    echo "    server pg$n 127.0.0.1:$port check port $api" >>haproxy.cfg
    cat >"patroni-$n.yaml" <<END
scope: own
name: pg$n
etcd3: {host: "$store"}
restapi: {listen: "127.0.0.1:$api", connect_address: "127.0.0.1:$api"}
bootstrap:
  initdb: [data-checksums]
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 3
    primary_start_timeout: 0
    synchronous_mode: quorum
    postgresql: {use_pg_rewind: true, parameters: {wal_keep_size: 128MB}}
postgresql:
  listen: 127.0.0.1:$port
  connect_address: 127.0.0.1:$port
  data_dir: $PWD/$port
  pgpass: $PWD/pgpass-$n
  parameters: {unix_socket_directories: ""}
  pg_hba: [host all all 127.0.0.1/32 scram-sha-256, host replication all 127.0.0.1/32 scram-sha-256]
  authentication:
    superuser: {username: postgres, password: secret}
    replication: {username: replicator, password: secret}
END
    start "patroni-$n" patroni "patroni-$n.yaml"
done
start haproxy haproxy -db -f haproxy.cfg

echo '"postgres" "secret"' >users.txt
cat >pgbouncer.ini <<END
[databases]
postgres = host=127.0.0.1 port=$((base + 10))
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = $((base + 11))
unix_socket_dir =
auth_type = scram-sha-256
auth_file = users.txt
pool_mode = transaction
server_login_retry = ${SERVER_LOGIN_RETRY:-15}
END
start pgbouncer pgbouncer pgbouncer.ini

for _ in $(seq 120); do
    [ "$(patronictl -c patroni-1.yaml list 2>/dev/null | grep -c 'Quorum Standby')" = 2 ] && exit 0
    sleep 1
done
echo "the cluster did not come up; see the logs in $PWD" >&2
exit 1
