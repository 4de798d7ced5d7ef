# A small social network: a backend, a PostgreSQL primary and two streaming replicas. See README.md.
x-db: &db
  image: ${LABKIT_PG_IMAGE:-postgres:18}
  user: postgres
  entrypoint: [sh, /db/start.sh]
  init: true
  environment: &db-environment
    PGDATA: /var/lib/postgresql/social
    POSTGRES_USER: postgres
    POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:-example-db-password}
    POSTGRES_DB: social
    USERS: ${USERS:-100000}
  ports: ["127.0.0.1::5432"] # Docker chooses a free port
  healthcheck:
    # Call the binary beside `postgres`. The image's /usr/bin/pg_isready is a Perl wrapper, whose CPU time would be measured.
    test: [CMD-SHELL, 'server=$$(command -v postgres); PATH="$${server%/*}:$$PATH"; pg_isready --host=127.0.0.1']
    interval: ${LABKIT_HEALTH_INTERVAL:-10s} # starting a check also costs CPU time
    start_period: 5m

services:
  db-primary:
    <<: *db
    volumes: ["db-primary:/var/lib/postgresql", "./db:/db:ro"]
  db-replica-1:
    <<: *db
    environment: {<<: *db-environment, PRIMARY_HOST: db-primary, REPLICA_NAME: replica1}
    volumes: ["db-replica-1:/var/lib/postgresql", "./db:/db:ro"]
  db-replica-2:
    <<: *db
    environment: {<<: *db-environment, PRIMARY_HOST: db-primary, REPLICA_NAME: replica2}
    volumes: ["db-replica-2:/var/lib/postgresql", "./db:/db:ro"]
  backend:
    image: labkit/example-backend
    pull_policy: build
    build:
      context: backend
      args: {BASE: "${LABKIT_PYTHON_IMAGE:-python:3.15-slim}"}
    environment:
      DB_HOSTS: db-primary,db-replica-1,db-replica-2
      DB_REPLICAS: db-replica-1,db-replica-2
      DB_PASSWORD: ${POSTGRES_PASSWORD:-example-db-password}
      TOKEN_KEY: ${TOKEN_KEY:-example-token-key}
      READ_FROM: ${READ_FROM:-primary} # or replicas
    ports: ["127.0.0.1:${BACKEND_PORT:-8080}:8080"]
    ulimits: {nofile: 16384} # one open file for each client; from Docker Engine 29, the default is 1,024
    dns_opt: ["ndots:1"] # the name of a dead node is not looked up outside
    healthcheck:
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/8080"]
      interval: 10s
      start_period: 5m

volumes:
  db-primary:
  db-replica-1:
  db-replica-2:
