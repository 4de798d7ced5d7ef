# A sample of read-scaling for data/sample: a script of pgbench's in the place of the users table.
workload: select-only
setup: 1
arms: primary-only,replicas-round-robin
vus: 20
connections: 2
duration_s: 1.5
rounds: 3
warmup_s: 0.1
sample_interval_s: 0.2
repeat_disturbed: 0
interventions_s: 4
