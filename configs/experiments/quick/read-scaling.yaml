# A look at every step in less than a minute.
#   labkit run read-scaling -f configs/experiments/quick/read-scaling.yaml
users: 20000
vus: 200
connections: 16
duration_s: 2.1
rounds: 3
comparison: turns
warmup_s: 0.2
repeat_disturbed: 0
interventions_s: 8
