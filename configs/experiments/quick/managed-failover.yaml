# Two trials of the built-in failover, in about a minute; add other managers with -p manager=labkit,patroni.
#   labkit run managed-failover -f configs/experiments/quick/managed-failover.yaml
manager: labkit
faults: postgres-killed,node-killed
modes: ANY 1
before_s: 1
after_s: 1
