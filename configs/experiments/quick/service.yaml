# A look at every step in less than a minute; its intervals are wide.
#   labkit run service -f configs/experiments/quick/service.yaml
users: 20000
workloads: get-user
vus: 200
connections: 16
duration_s: 1.8
rounds: 3
warmup_s: 0.2
checked_share: 1
sample_interval_s: 0.2
pool_sizes: 1,2,4,16
step_s: 0.5
step_rounds: 3
repeat_disturbed: 0
