# A sample of max-throughput for data/sample: one connection and short trials, so that it is small.
workload: search-users
hit_ratio: 0
users: 20000
connections: 1
precision: 0.15
confirm: 3
trial_s: 0.6
warmup_s: 0.1
sample_interval_s: 0.2
