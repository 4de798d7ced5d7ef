# A sample of read-scaling for data/sample: a query that scans a table, with what EXPLAIN shows of it.
workload: example:count-orders
setup: example:orders
replicas: 1
arms: primary-only,replicas-round-robin
vus: 2
connections: 2
duration_s: 4
rounds: 4
warmup_s: 0.2
sample_interval_s: 2
repeat_disturbed: 0
interventions_s: 0
