# A primary and its streaming replicas in containers, with the same configs/postgresql/ as everywhere else.
#
#   docker compose up lab                       only JupyterLab with labkit; needs none of the steps below
#
#   sh configs/postgresql/passwords.sh          once: creates the passwords, data/docker/lab/passwords
#   docker compose up -d --wait                 pg1 (the first primary), pg2, pg3
#   docker compose --profile 4-replicas up -d --wait       … and pg4, pg5; up to 8-replicas
#   docker compose --profile service up -d --wait          … and the HTTP service, built here, on port 8080
#   docker compose --profile haproxy up -d --wait          … and HAProxy in front of the nodes; or pgbouncer, pgpool
#   docker compose --profile '*' down           keeps the data; -v deletes it
#
# From the environment, all optional:
#   LABKIT_PG_IMAGE     an image with PostgreSQL's programs, user postgres, sh and util-linux's setpriv; not Alpine
#   LABKIT_NODE_CPUS    CPUs each node may use, such as 0.25; 0: all
#   LABKIT_NODE_MEMORY  memory each node may use, such as 1g, with no swap; 0: all
#   LABKIT_HEALTH_INTERVAL time between a node's health checks, which use its CPU quota; 5s, or 5m if labkit creates it
#   LABKIT_CLUSTER      name of the cluster: of its containers, volumes and network
#   LABKIT_PASSWORDS    the file of passwords
#   LABKIT_PORT_1 …     the port of pg1 … on 127.0.0.1
#   LABKIT_PYTHON_IMAGE an image with Python 3.15 or later and pip, which the service and the lab are built on
#   LABKIT_LAB_PORT     the port of JupyterLab on 127.0.0.1
#   LABKIT_DOCKER_SOCKET the engine's socket, which the lab uses
#   LABKIT_SERVICE_PORT the port of the service on 127.0.0.1
#   LABKIT_DEBIAN_IMAGE an image of Debian, which the balancers are installed on
#   LABKIT_HAPROXY_READ_PORT, LABKIT_HAPROXY_WRITE_PORT, LABKIT_PGBOUNCER_PORT, LABKIT_PGPOOL_PORT   the balancers' ports on 127.0.0.1
name: labkit-${LABKIT_CLUSTER:-lab}

x-node: &node
  image: ${LABKIT_PG_IMAGE:-postgres:18}
  entrypoint: [sh, /etc/labkit/node.sh]
  command: [run]
  environment: {PGDATA: /var/lib/postgresql/labkit} # one path for every version: node.sh reports data of another one
  labels: {labkit: "${LABKIT_CLUSTER:-lab}"}
  configs: [{source: postgresql, target: /etc/labkit}]
  secrets: [passwords]
  networks: {cluster: {aliases: [nodes]}} # node.sh finds the primary by this name, which resolves to all nodes
  tmpfs: ["/run/labkit:mode=0711"]
  init: true # reaps the processes that backends and health checks leave behind
  user: root # until node.sh has given the volume to user postgres
  cap_drop: [ALL]
  cap_add: [CHOWN, DAC_READ_SEARCH, KILL, SETGID, SETUID] # to chown the volume, read the secret, forward signals and become postgres
  security_opt: ["no-new-privileges:true"]
  cpus: ${LABKIT_NODE_CPUS:-0}
  mem_limit: ${LABKIT_NODE_MEMORY:-0}
  memswap_limit: ${LABKIT_NODE_MEMORY:-0} # memory plus swap, so no swap: it would count as the server's disk I/O
  shm_size: 256m # parallel queries
  stop_signal: SIGINT # a fast shutdown
  stop_grace_period: 60s
  restart: "no" # a node that was killed stays down until it is started
  logging: {driver: json-file, options: {max-size: 20m, max-file: "3"}}
  healthcheck: # accepts queries in the role that its data directory specifies
    test: [CMD, sh, /etc/labkit/node.sh, healthy]
    interval: ${LABKIT_HEALTH_INTERVAL:-5s} # before Docker 27, it also delays the first check, and so `up --wait`
    timeout: 5s
    retries: 3
    start_period: 10m # a new replica takes a base backup first

x-balancer: &balancer # see docs/docker.md
  image: labkit/balancers
  pull_policy: build
  build:
    context: configs/balancers
    args: {BASE: "${LABKIT_DEBIAN_IMAGE:-debian:trixie-slim}"}
  configs: [{source: balancers, target: /etc/labkit}]
  secrets: [service_password]
  networks: [cluster]
  dns_opt: ["ndots:1"]
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  init: true # reaps HAProxy's external-check processes
  stop_grace_period: 5s
  restart: "no"
  logging: {driver: json-file, options: {max-size: 20m, max-file: "3"}}

services:
  pg1:
    <<: *node
    container_name: ${LABKIT_CLUSTER:-lab}-pg1
    hostname: pg1
    ports: ["127.0.0.1:${LABKIT_PORT_1:-54321}:5432"]
    volumes: ["pg1:/var/lib/postgresql"]
  pg2:
    <<: *node
    container_name: ${LABKIT_CLUSTER:-lab}-pg2
    hostname: pg2
    ports: ["127.0.0.1:${LABKIT_PORT_2:-54322}:5432"]
    volumes: ["pg2:/var/lib/postgresql"]
  pg3:
    <<: *node
    container_name: ${LABKIT_CLUSTER:-lab}-pg3
    hostname: pg3
    ports: ["127.0.0.1:${LABKIT_PORT_3:-54323}:5432"]
    volumes: ["pg3:/var/lib/postgresql"]
  pg4:
    <<: *node
    container_name: ${LABKIT_CLUSTER:-lab}-pg4
    hostname: pg4
    profiles: [3-replicas, 4-replicas, 5-replicas, 6-replicas, 7-replicas, 8-replicas]
    ports: ["127.0.0.1:${LABKIT_PORT_4:-54324}:5432"]
    volumes: ["pg4:/var/lib/postgresql"]
  pg5:
    <<: *node
    container_name: ${LABKIT_CLUSTER:-lab}-pg5
    hostname: pg5
    profiles: [4-replicas, 5-replicas, 6-replicas, 7-replicas, 8-replicas]
    ports: ["127.0.0.1:${LABKIT_PORT_5:-54325}:5432"]
    volumes: ["pg5:/var/lib/postgresql"]
  pg6:
    <<: *node
    container_name: ${LABKIT_CLUSTER:-lab}-pg6
    hostname: pg6
    profiles: [5-replicas, 6-replicas, 7-replicas, 8-replicas]
    ports: ["127.0.0.1:${LABKIT_PORT_6:-54326}:5432"]
    volumes: ["pg6:/var/lib/postgresql"]
  pg7:
    <<: *node
    container_name: ${LABKIT_CLUSTER:-lab}-pg7
    hostname: pg7
    profiles: [6-replicas, 7-replicas, 8-replicas]
    ports: ["127.0.0.1:${LABKIT_PORT_7:-54327}:5432"]
    volumes: ["pg7:/var/lib/postgresql"]
  pg8:
    <<: *node
    container_name: ${LABKIT_CLUSTER:-lab}-pg8
    hostname: pg8
    profiles: [7-replicas, 8-replicas]
    ports: ["127.0.0.1:${LABKIT_PORT_8:-54328}:5432"]
    volumes: ["pg8:/var/lib/postgresql"]
  pg9:
    <<: *node
    container_name: ${LABKIT_CLUSTER:-lab}-pg9
    hostname: pg9
    profiles: [8-replicas]
    ports: ["127.0.0.1:${LABKIT_PORT_9:-54329}:5432"]
    volumes: ["pg9:/var/lib/postgresql"]
  service: # a read goes to any node that responds; see docs/docker.md
    profiles: [service]
    container_name: ${LABKIT_CLUSTER:-lab}-service
    image: labkit/service
    pull_policy: build # unchanged layers come from the build cache
    build:
      context: .
      dockerfile: configs/service/Dockerfile
      args: {BASE: "${LABKIT_PYTHON_IMAGE:-python:3.15-slim}"}
    # libpq needs a password file that only its user can read, but a secret belongs to whoever created it.
    command:
      - sh
      - -euc
      - |
        [ -r /etc/labkit/service.json ] || { echo "service.json is private; in the clone, run: chmod -R a+rX configs/service" >&2; exit 1; }
        (umask 077 && cat /run/secrets/service_password >/tmp/pgpass)
        exec python -m labkit.loadgen.service /etc/labkit/service.json
    configs: [{source: service, target: /etc/labkit/service.json}]
    secrets: [service_password]
    networks: [cluster]
    dns_opt: ["ndots:1"] # names of nodes that do not exist are not looked up outside
    ports: ["127.0.0.1:${LABKIT_SERVICE_PORT:-8080}:8080"]
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    stop_grace_period: 15s # lets requests in flight finish
    restart: "no"
    logging: {driver: json-file, options: {max-size: 20m, max-file: "3"}}
    healthcheck: # fails with the reasons that the service gives
      test:
        - CMD
        - python
        - -ISc
        - |
          import http.client, sys
          service = http.client.HTTPConnection("127.0.0.1", 8080, timeout=4)
          service.request("GET", "/ready")
          answer = service.getresponse()
          sys.exit(None if answer.status == 200 else answer.read().decode())
      interval: 5s
      timeout: 5s
      retries: 3
      start_period: 10m # a new cluster has no users table yet
  haproxy:
    <<: *balancer
    profiles: [haproxy]
    container_name: ${LABKIT_CLUSTER:-lab}-haproxy
    command: [haproxy]
    ports: ["127.0.0.1:${LABKIT_HAPROXY_READ_PORT:-5001}:5001", "127.0.0.1:${LABKIT_HAPROXY_WRITE_PORT:-5000}:5000"]
    healthcheck: {test: [CMD, sh, /etc/labkit/balancer.sh, healthy, "5001"], interval: 5s, timeout: 5s, start_period: 10m}
  pgbouncer:
    <<: *balancer
    profiles: [pgbouncer]
    container_name: ${LABKIT_CLUSTER:-lab}-pgbouncer
    command: [pgbouncer]
    ports: ["127.0.0.1:${LABKIT_PGBOUNCER_PORT:-6432}:6432"]
    healthcheck: {test: [CMD, sh, /etc/labkit/balancer.sh, healthy, "6432"], interval: 5s, timeout: 5s, start_period: 10m}
  pgpool:
    <<: *balancer
    profiles: [pgpool]
    container_name: ${LABKIT_CLUSTER:-lab}-pgpool
    command: [pgpool]
    ports: ["127.0.0.1:${LABKIT_PGPOOL_PORT:-9999}:9999"]
    healthcheck: {test: [CMD, sh, /etc/labkit/balancer.sh, healthy, "9999"], interval: 5s, timeout: 5s, start_period: 10m}
  lab: # see docs/installing.md; it has no label `labkit`, because it is not part of the cluster
    profiles: [lab]
    build:
      context: .
      args: {BASE: "${LABKIT_PYTHON_IMAGE:-python:3.15-slim}"}
    environment: [LABKIT_LAB_PORT, LABKIT_PG_IMAGE, LABKIT_PYTHON_IMAGE, LABKIT_DEBIAN_IMAGE, LABKIT_NODE_CPUS, LABKIT_NODE_MEMORY]
    ports: ["127.0.0.1:${LABKIT_LAB_PORT:-8888}:61888"] # loopback only: the socket gives control of the host
    volumes:
      - .:/lab
      - lab:/var/lib/labkit # PostgreSQL's data, whose permissions a folder of Windows or macOS would not keep
      - ${LABKIT_DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock
    networks: [lab]
    dns_opt: ["ndots:1"] # the name of a dead node fails at once, and is not looked up outside
    extra_hosts: ["host.docker.internal:host-gateway"]
    security_opt: ["label=disable"] # SELinux would deny access to the clone and the socket
    init: true # reaps the servers' processes
    shm_size: 1g # parallel queries and the load generators
    stop_grace_period: 2m # lets runs store their results, and servers write a checkpoint
    restart: "no"
    logging: {driver: json-file, options: {max-size: 20m, max-file: "3"}}

volumes:
  lab: {}
  pg1: {labels: {labkit: "${LABKIT_CLUSTER:-lab}"}}
  pg2: {labels: {labkit: "${LABKIT_CLUSTER:-lab}"}}
  pg3: {labels: {labkit: "${LABKIT_CLUSTER:-lab}"}}
  pg4: {labels: {labkit: "${LABKIT_CLUSTER:-lab}"}}
  pg5: {labels: {labkit: "${LABKIT_CLUSTER:-lab}"}}
  pg6: {labels: {labkit: "${LABKIT_CLUSTER:-lab}"}}
  pg7: {labels: {labkit: "${LABKIT_CLUSTER:-lab}"}}
  pg8: {labels: {labkit: "${LABKIT_CLUSTER:-lab}"}}
  pg9: {labels: {labkit: "${LABKIT_CLUSTER:-lab}"}}

networks:
  # The lab joins other networks. Before Docker 28, its published port then moves to the network whose name sorts first.
  lab: {name: "0-labkit-${LABKIT_CLUSTER:-lab}"}
  cluster: {labels: {labkit: "${LABKIT_CLUSTER:-lab}"}}

configs:
  postgresql: {file: ./configs/postgresql}
  service: {file: ./configs/service/service.json}
  balancers: {file: ./configs/balancers}

secrets:
  passwords: {file: "${LABKIT_PASSWORDS:-./data/docker/lab/passwords}"}
  service_password: {file: "${LABKIT_PASSWORDS:-./data/docker/lab/passwords}.d/labkit_app"} # only the password of labkit_app
