#!/bin/sh
# HAProxy's external-check command: check that a node has the role that an endpoint, `read` or `write`, requires.
node="host=$3 port=$4 dbname=labkit user=labkit_app passfile=/tmp/pgpass sslmode=disable connect_timeout=1"
case $HAPROXY_PROXY_NAME:$(psql -XAtwc 'SELECT pg_is_in_recovery()' "$node") in
  read:t | write:f) ;;
  *) exit 1 ;;
esac
