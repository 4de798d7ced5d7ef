# HAProxy, PgBouncer, Pgpool-II and psql, as Debian has them. docker-compose.yaml runs one of them in each container.
#
# BASE is any image of Debian, or of a system derived from it. Packages that it already has are not reinstalled.
ARG BASE=debian:trixie-slim
FROM ${BASE}
RUN for program in haproxy pgbouncer pgpool psql; do command -v $program || missing=$program; done; \
    [ -z "${missing:-}" ] || { \
      apt-get update && \
      apt-get install -y --no-install-recommends haproxy pgbouncer pgpool2 postgresql-client && \
      rm -rf /var/lib/apt/lists/*; }
# Debian's own `psql` is a script that looks for this binary: with a role check of every node each second, the script took most of a core.
RUN ln -s "$(find /usr/lib/postgresql -name psql | sort -V | tail -n 1)" /usr/local/bin/psql
USER 10001:10001
# This user cannot read the mounted files of a clone made with umask 077, not even balancer.sh.
ENTRYPOINT ["sh", "-c", "for file in /etc/labkit/*; do \
  [ -r \"$file\" ] || { echo \"cannot read $file; in the clone, run: chmod -R a+rX configs/balancers\" >&2; exit 1; }; \
  done; exec sh /etc/labkit/balancer.sh \"$@\"", "sh"]
