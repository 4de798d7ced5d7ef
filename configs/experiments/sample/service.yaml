# A sample of service for data/sample: few connections and searches that find many rows, so that it is small.
workloads: search-users
users: 1000000
locale: ru_RU
vus: 20
connections: 4
duration_s: 2.5
rounds: 5
warmup_s: 0.1
checked_share: 1
pool_sizes: 1,2,4,8
step_s: 0.5
step_rounds: 5
sample_interval_s: 0.2
repeat_disturbed: 0
