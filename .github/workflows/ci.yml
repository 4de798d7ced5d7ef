name: ci
on:
  push:
  pull_request:

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        part: [checks, clusters, load, notebooks]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: debian:bookworm # .ci/packages names the packages of this release
      # --privileged: the job runs a Docker engine, and tests create mount and network namespaces.
      # --init: the runner's PID 1 is `tail`, which would leave killed servers as zombies.
      # --shm-size: the default is 64 MB. The tests keep their clusters in /dev/shm if it has more than 8 GB free.
      # --volume: overlayfs cannot hold another overlayfs, and has no block device for the disk metrics.
      options: >-
        --privileged --init --cgroupns=private --shm-size=12g
        --volume /var/lib/docker --volume /tmp --volume /var/tmp
    env:
      LANG: C.UTF-8
    steps:
      # Without git, actions/checkout downloads an archive instead of a repository.
      - name: Install the tools that Debian's image lacks
        run: |
          apt-get update -qq
          DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
            build-essential ca-certificates curl git netbase procps python3
          # The workspace belongs to the runner's user, and the job runs as root.
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # The runner mounts its own engine's socket. That engine would resolve bind mounts and publish ports on the runner,
      # where the tests cannot reach them. Without the socket, .ci/docker starts an engine inside this container.
      - name: Unmount the runner's Docker socket
        run: |
          if mountpoint -q /run/docker.sock; then umount /run/docker.sock; fi
          rm -f /run/docker.sock
      # With cgroup v2, a cgroup that contains processes cannot enable controllers for its children.
      - name: Delegate the cgroup controllers to the job's engine
        run: |
          cd /sys/fs/cgroup
          mkdir job
          xargs -n 1 <cgroup.procs >job/cgroup.procs || true # a listed process may have exited
          sed -E 's/[a-z_]+/+&/g' cgroup.controllers >cgroup.subtree_control
      - run: .ci/run ${{ matrix.part }}

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: ipcs -m | grep '^m' >"$RUNNER_TEMP/segments" || true
      - run: make report
        env:
          CC: /usr/bin/false # installation must need no compiler
      - run: make install-dev
        env:
          CC: /usr/bin/false
      # One process: the kernel allows 32 System V segments, and each server takes one.
      - run: >-
          .venv/bin/python -m pytest -m 'not long and not needs'
          tests/cluster/*/test_{shared_memory,crash_cleanup,failover,temporary,pytest_plugin}.py
      - name: No shared memory segment is left
        run: diff "$RUNNER_TEMP/segments" <(ipcs -m | grep '^m' || true)
