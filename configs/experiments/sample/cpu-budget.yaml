# A sample of cpu-budget for data/sample: few connections, so that it is small.
users: 20000
vus: 20
connections: 3
arms: primary-only,replicas-round-robin,all-nodes-round-robin
duration_s: 1.5
rounds: 3
warmup_s: 0.1
sample_interval_s: 0.2
repeat_disturbed: 0
interventions_s: 0
