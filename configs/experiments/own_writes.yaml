# How often a session that reads from all nodes round-robin misses its own write. Change one thing at a time: `levels`,
# `mode` or `think_s`. Under a minute.
#   labkit run read-consistency -f configs/experiments/own_writes.yaml
policies: primary-only,round-robin
scenarios: steady
rounds: 5
block_s: 1
