# A sample of read-scaling for data/sample: few connections, so that it is small.
workloads: search-users
users: 20000
vus: 20
connections: 2
duration_s: 6
rounds: 12
warmup_s: 0.1
sample_interval_s: 0.2
repeat_disturbed: 0
interventions_s: 4
