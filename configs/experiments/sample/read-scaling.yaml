# A sample of read-scaling for data/sample: a short comparison, which lesson 01 shows if the reader's is inconclusive.
workloads: get-user
users: 20000
arms: primary-only,replicas-round-robin
vus: 200
connections: 16
duration_s: 4
comparison: turns
warmup_s: 0.2
repeat_disturbed: 0
interventions_s: 0
