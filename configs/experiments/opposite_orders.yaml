# Whether remote_apply makes long forks rarer. All commits wait for both replicas, so that round-robin and
# remote-apply differ in synchronous_commit alone. About a minute.
#   labkit run read-consistency -f configs/experiments/opposite_orders.yaml
policies: primary-only,round-robin,remote-apply
scenarios: steady
mode: ANY 2
rounds: 10
block_s: 1.2
