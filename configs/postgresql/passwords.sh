#!/bin/sh
# Creates the passwords of a Docker cluster, as a libpq password file. Existing passwords are kept.
#   sh configs/postgresql/passwords.sh [FILE]
# FILE.d/labkit_app holds only the password that the HTTP service needs.
set -eu
file=${1:-$(dirname "$0")/../../data/docker/lab/passwords}
umask 077
mkdir -p "$file.d"
if [ ! -e "$file" ]; then
  for user in labkit_admin labkit_app labkit_replication; do
    echo "*:*:*:$user:$(od -An -v -N24 -tx1 /dev/urandom | tr -d ' \n')"
  done >"$file.$$"
  mv -f "$file.$$" "$file"
fi
# The service's user in its container may read the file; on this machine only the owner may enter the folder.
sed -n '/:labkit_app:/p' "$file" >"$file.d/$$"
chmod 444 "$file.d/$$"
mv -f "$file.d/$$" "$file.d/labkit_app"
