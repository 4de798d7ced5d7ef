# Four numbers of users in less than a minute; its intervals are wide.
#   labkit run concurrency-sweep -f configs/experiments/quick/concurrency-sweep.yaml
users: 20000
levels: 1,8,64,512
step_s: 0.8
warmup_s: 0.2
repeat_disturbed: 0
interventions_s: 8
