# Every step in less than a minute, with few comparisons of the server with itself.
#   labkit run measuring-honestly -f configs/experiments/quick/measuring-honestly.yaml
users: 20000
block_s: 2
stall_s: 0.4
comparisons: 6
pairs: 3
pair_block_s: 0.2
warmup_s: 0.2
