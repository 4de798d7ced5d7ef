# A sample of concurrency-sweep for data/sample: few connections and short steps, so that it is small.
workload: search-users
hit_ratio: 0
users: 20000
connections: 2
levels: 1,2,4,16
step_s: 0.5
rounds: 3
warmup_s: 0.05
sample_interval_s: 0.1
repeat_disturbed: 0
interventions_s: 0
