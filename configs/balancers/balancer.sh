#!/bin/sh
# Runs one balancer of docker-compose.yaml.
#   balancer.sh haproxy | pgbouncer | pgpool
#   balancer.sh healthy PORT     check that a query through the balancer succeeds
set -eu
here=/etc/labkit
umask 077
ulimit -Sn 16384 2>/dev/null || ulimit -Sn "$(ulimit -Hn)" # from Docker Engine 29, the soft limit is 1,024
cd /tmp

# The password of labkit_app, in the three forms in which the programs read it.
passwords() {
  cat /run/secrets/service_password >pgpass
  password=$(sed 's/.*://' pgpass)
  echo "\"labkit_app\" \"$password\"" >pgbouncer.users
  echo "labkit_app:TEXT$password" >pgpool.users
}

case $1 in
  haproxy) passwords && exec haproxy -db -f $here/haproxy.cfg ;;
  pgbouncer) passwords && exec pgbouncer $here/pgbouncer.ini ;;
  pgpool) passwords && touch pcp.conf && exec pgpool -n -D -f $here/pgpool.conf -a $here/pgpool_hba.conf -F /tmp/pcp.conf ;;
  healthy) exec psql -XAtwc 'SELECT 1' "host=127.0.0.1 port=$2 dbname=labkit user=labkit_app passfile=/tmp/pgpass" ;;
esac
