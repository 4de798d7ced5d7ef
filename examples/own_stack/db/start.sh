#!/bin/sh
# Start PostgreSQL. On the first start, create the database, or take a base backup if PRIMARY_HOST is set.
set -eu

create_primary() {
  echo "$POSTGRES_PASSWORD" | initdb --pgdata="$1" --username="$POSTGRES_USER" --pwfile=/dev/stdin \
    --encoding=UTF8 --locale=C --auth-local=trust --auth-host=scram-sha-256 --no-sync
  printf 'host %s all all scram-sha-256\n' all replication >>"$1/pg_hba.conf"
  cat /db/postgresql.conf >>"$1/postgresql.conf"
  pg_ctl start --pgdata="$1" --options="-c listen_addresses="
  createdb --host=/var/run/postgresql --username="$POSTGRES_USER" "$POSTGRES_DB"
  psql --host=/var/run/postgresql --username="$POSTGRES_USER" --dbname="$POSTGRES_DB" \
    --set=ON_ERROR_STOP=1 --set=users="$USERS" --file=/db/schema.sql
  pg_ctl stop --pgdata="$1"
}

create_replica() {
  until pg_isready --quiet --host="$PRIMARY_HOST"; do sleep 0.5; done
  # --write-recovery-conf creates standby.signal and sets primary_conninfo.
  PGPASSWORD=$POSTGRES_PASSWORD pg_basebackup --pgdata="$1" --write-recovery-conf --checkpoint=fast \
    --dbname="host=$PRIMARY_HOST user=$POSTGRES_USER application_name=$REPLICA_NAME"
}

if [ ! -d "$PGDATA" ]; then
  # Build the data directory under another name, so that an interrupted first start begins again.
  rm -rf "$PGDATA.new"
  if [ -n "${PRIMARY_HOST:-}" ]; then create_replica "$PGDATA.new"; else create_primary "$PGDATA.new"; fi
  mv "$PGDATA.new" "$PGDATA"
fi
exec postgres
