#!/bin/sh
# Runs one node of docker-compose.yaml.
#   node.sh run       create the data if there is none, then run the server in the role that its data directory specifies
#   node.sh healthy   whether the server accepts queries in that role
#
# The data is created once: by initdb on the first node of a new cluster, on all others by pg_basebackup from the node
# that is primary. The image must have PostgreSQL's programs on PATH, user postgres, sh, util-linux's setpriv,
# and the locale C.UTF-8.
set -eu

# Prefer the binaries beside `postgres`. The official image's /usr/bin/psql is a Perl wrapper, whose CPU time in each
# health check would count as the node's.
if server=$(command -v postgres); then PATH=${server%/*}:$PATH; fi

node=$(cat /etc/hostname)
data=$PGDATA
PGPASSFILE=/run/labkit/pgpass PGUSER=labkit_admin PGDATABASE=postgres PGCONNECT_TIMEOUT=2
export PGPASSFILE PGUSER PGDATABASE PGCONNECT_TIMEOUT
configs=${0%/*}
first=pg1
deadline_s=600

say() { echo "node.sh: $*" >&2; }
fail() { say "$*"; exit 1; }
password() { sed -n "s/^\*:\*:\*:$1://p" "$PGPASSFILE"; }
query() { psql --no-psqlrc --quiet --tuples-only --no-align --no-password --set ON_ERROR_STOP=1 "$@"; }
replica_by_data() { [ -e "$data/standby.signal" ] || [ -e "$data/recovery.signal" ]; }

# Print the name of the current primary, or nothing if no node responds as a primary.
primary() {
  query --dbname 'host=nodes target_session_attrs=read-write' -c "SELECT current_setting('cluster_name')" 2>/dev/null || true
}

# If any node responds, even a replica, the cluster exists: a second one must not be created beside it.
others_answer() { query --dbname 'host=nodes' -c 'SELECT 1' >/dev/null 2>&1; }

as_postgres() { setpriv --reuid=postgres --regid=postgres --init-groups "$@"; }

# In a clone made with umask 077 or 027, only root can read the mounted configs/postgresql/.
configs_are_private() {
  [ -n "$(as_postgres find "$configs" ! -type l \( ! -readable -o -type d ! -executable \) 2>/dev/null)" ]
}

# Give user postgres a copy. It is on the volume, where pg_rewind and `postgres -C` find included files while the node is down.
copy_configs() {
  copy=/var/lib/postgresql/configs
  as_postgres rm -rf "$copy"
  as_postgres mkdir -m 700 "$copy"
  tar -C "$configs" --mode=u+rwX,go= -cf - . | as_postgres tar -C "$copy" -xmf -
  configs=$copy
}

as_root() {
  if [ -e /etc/alpine-release ] || ! setpriv --version >/dev/null 2>&1; then
    fail "this image is based on Alpine or BusyBox, or cannot run setpriv; set LABKIT_PG_IMAGE to one based on Debian, such as postgres:18"
  fi
  # libpq requires a password file that no other user can read, whatever the owner of the secret.
  (umask 077 && cat /run/secrets/passwords >"$PGPASSFILE")
  chown postgres: "$PGPASSFILE" /run/labkit /var/lib/postgresql
  if configs_are_private; then copy_configs; fi
  exec setpriv --reuid=postgres --regid=postgres --init-groups sh "$configs/node.sh" run
}

check_version() {
  found=$(cat "$data/PG_VERSION")
  [ "$found" = "$version" ] || fail "the volume of $node holds data of PostgreSQL $found, the image has PostgreSQL" \
    "$version; set LABKIT_PG_IMAGE to an image of PostgreSQL $found, or remove the volume to start over"
}

# labkit creates this file when a node is to be recreated as a replica.
rebuild=/var/lib/postgresql/rebuild

# The data is created beside the data directory and moved there when it is complete.
make_data() {
  rm -rf "$data.new"
  source=$(primary)
  if [ "$node" = "$first" ] && ! others_answer; then make_first; else make_replica; fi
  mv "$data.new" "$data"
}

make_first() {
  say "making the first primary"
  (umask 077 && password labkit_admin >/run/labkit/admin)
  # Text sorts in byte order, the same in every version and on every system. LC_CTYPE folds the case of all letters.
  initdb --pgdata="$data.new" --username=labkit_admin --pwfile=/run/labkit/admin --auth=scram-sha-256 \
    --data-checksums --encoding=UTF8 --locale=C --lc-ctype=C.UTF-8
  rm /run/labkit/admin
  configure "$data.new" primary
  # The server accepts no network connections until its roles exist. No replica could acknowledge their creation yet.
  pg_ctl --pgdata="$data.new" --wait --silent --options="-c listen_addresses= -c unix_socket_directories=/tmp" \
    --options="-c synchronous_standby_names= -c password_encryption=scram-sha-256" start
  query --host=/tmp <<-SQL
	\set app \`sed -n 's/^.*:labkit_app://p' "\$PGPASSFILE"\`
	\set replication \`sed -n 's/^.*:labkit_replication://p' "\$PGPASSFILE"\`
	CREATE ROLE labkit_app LOGIN PASSWORD :'app';
	CREATE ROLE labkit_replication LOGIN REPLICATION PASSWORD :'replication';
	CREATE DATABASE labkit TEMPLATE template0;
	REVOKE ALL ON DATABASE labkit FROM PUBLIC;
	GRANT CONNECT, CREATE, TEMPORARY ON DATABASE labkit TO labkit_app;
	GRANT CONNECT ON DATABASE labkit TO labkit_replication; -- for pg_sync_replication_slots()
	GRANT pg_read_all_stats TO labkit_app; -- who streams: Pgpool-II takes a replica back once it does
	\connect labkit
	REVOKE ALL ON SCHEMA public FROM PUBLIC;
	GRANT USAGE, CREATE ON SCHEMA public TO labkit_app;
	ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO labkit_app;
	ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT USAGE ON SEQUENCES TO labkit_app;
	SQL
  pg_ctl --pgdata="$data.new" --wait --silent --mode=fast stop
}

make_replica() {
  say "waiting for a primary to copy"
  give_up=$(($(date +%s) + deadline_s))
  while [ -z "${source:=$(primary)}" ]; do
    [ "$(date +%s)" -lt "$give_up" ] || fail "no node has answered as primary for $deadline_s s; start one, then this node again"
    sleep 0.2
  done
  say "copying $source"
  PGCONNECT_TIMEOUT=30 # the primary has responded: a timeout on a busy machine must not stop this node
  # A slot left over from earlier data may hold WAL that is not needed, or have lost WAL that is.
  query --host="$source" <<-SQL
	SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots WHERE slot_name = '$node' AND active;
	SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '$node';
	SQL
  # -R writes these into primary_conninfo, with the path of the password file instead of a password.
  pg_basebackup --pgdata="$data.new" --write-recovery-conf --create-slot --slot="$node" --wal-method=stream \
    --checkpoint=fast --no-password \
    --dbname="host=$source user=labkit_replication dbname=labkit application_name=$node sslmode=disable gssencmode=disable"
}

# Print a file as plain lines, even if it was saved with a byte-order mark, as UTF-16, or with CRLF.
read_lines() {
  case $(od -An -N2 -tx1 "$1" | tr -d ' ') in
    fffe | feff) iconv -f UTF-16 -t UTF-8 "$1" ;;
    *) cat "$1" ;;
  esac | LC_ALL=C sed -e '1s/^\xef\xbb\xbf//' -e 's/\r$//' -e 's/\r/\n/g' -e '$a\'
}

# Copy the files in configs/postgresql/ by the rules of labkit/clusters/providers/config_files.py. experiment.conf,
# beside the data, adds to them. The password rules for the container's subnet are widened to any address: Docker Desktop
# may present connections from the host with an address outside that subnet. Ports are published on 127.0.0.1 only.
configure() {
  folder=$configs/$2
  for file in postgresql.conf pg_hba.conf; do
    [ -r "$folder/$file" ] || fail "configs/postgresql/$2/$file is missing or unreadable"
  done
  { read_lines "$configs/labkit_hba.conf" && read_lines "$folder/pg_hba.conf"; } |
    LC_ALL=C sed -E 's/[[:space:]]samenet([[:space:]]+scram-sha-256)/ all\1/' >/run/labkit/pg_hba.conf
  ignored='data_directory|config_file|hba_file|ident_file|external_pid_file|port|listen_addresses'
  ignored="$ignored|unix_socket_directories|cluster_name|primary_conninfo|primary_slot_name"
  ignored="$ignored|logging_collector[[:space:]=']+(on|true|yes|1)"
  [ -d "$folder/conf.d" ] || ignored="$ignored|include_dir[[:space:]=']+conf\.d"
  read_lines "$folder/postgresql.conf" | LC_ALL=C sed -E -e "s/^[[:space:]]*($ignored)([[:space:]='#]|\$)/# &/I" \
    -e "s,^([[:space:]]*include(_if_exists|_dir)?[[:space:]=]+')([^/]),\1$folder/\3,I" >"$1/postgresql.conf"
  for default in log_timezone=UTC lc_messages=C; do
    grep -Eiq "^[[:space:]]*${default%=*}[[:space:]=]" "$1/postgresql.conf" || echo "$default" >>"$1/postgresql.conf"
  done
  cat >>"$1/postgresql.conf" <<-CONF
	include_if_exists '/var/lib/postgresql/experiment.conf'
	data_directory = '$1'
	hba_file = '/run/labkit/pg_hba.conf'
	port = 5432
	CONF
}

run() {
  [ "$(id -u)" = 0 ] && as_root
  version=$(postgres --version | sed 's/[^0-9]*\([0-9]*\).*/\1/')
  if [ -e "$rebuild" ]; then rm -rf "$data" && rm "$rebuild" && first=; fi
  if [ -e "$data/PG_VERSION" ]; then check_version; else make_data; fi
  # Only a base backup or a rewound node has this file. pg_rewind leaves no standby.signal, which would start a second primary.
  if [ -e "$data/backup_label" ]; then touch "$data/standby.signal"; fi
  role=primary
  if replica_by_data; then role=replica; fi
  configure "$data" "$role"
  say "PostgreSQL $version starts as a $role"
  exec postgres -D "$data" -c cluster_name="$node" -c listen_addresses='*' -c unix_socket_directories=/tmp
}

healthy() {
  recovering=f
  if replica_by_data; then recovering=t; fi
  [ "$(query --host=/tmp -c 'SELECT pg_is_in_recovery()')" = "$recovering" ]
}

case ${1-} in
  run | healthy) "$1" ;;
  *) fail "usage: node.sh run | healthy" ;;
esac
