name: ci
on:
  push:
  pull_request:

jobs:
  everything:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      # Root, for it installs an engine and a stand-in image where they are missing.
      - run: sudo --preserve-env=PATH,CI .ci/run

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.13"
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
