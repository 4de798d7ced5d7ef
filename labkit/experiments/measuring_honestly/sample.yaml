# A sample of measuring-honestly for data/sample: one connection and few comparisons, so that it is small.
workload: search-users
hit_ratio: 0
users: 20000
connections: 1
vus: 2
rate: 500
block_s: 2
stall_s: 0.3
little_levels: 1,4
comparisons: 8
pairs: 3
pair_block_s: 0.1
warmup_s: 0.05
sample_interval_s: 0.1
