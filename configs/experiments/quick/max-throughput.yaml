# A coarse search with short trials, in less than a minute.
#   labkit run max-throughput -f configs/experiments/quick/max-throughput.yaml
users: 20000
precision: 0.2
confirm: 1
trial_s: 1
warmup_s: 0.2
