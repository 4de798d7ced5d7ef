# A thorough comparison of the routes: 30 trials of each failure, and as many rounds as ± 5 % takes, in about two hours.
#   labkit run routing -f configs/experiments/routing.yaml
workloads: get-user
rounds: 400
trials: 30
before_s: 0.5
after_s: 4.5
