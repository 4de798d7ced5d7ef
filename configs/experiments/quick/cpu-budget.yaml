# A look at every step in less than a minute.
#   labkit run cpu-budget -f configs/experiments/quick/cpu-budget.yaml
users: 20000
arms: primary-only,replicas-round-robin
vus: 200
duration_s: 5
rounds: 3
comparison: turns
warmup_s: 0.3
repeat_disturbed: 0
interventions_s: 0
