# A short run of every step, in about a minute; its confidence intervals are wide.
#   labkit run routing -f configs/experiments/quick/routing.yaml
users: 5000
routes: round-robin,least-in-flight-watched,libpq,haproxy-leastconn
workloads: get-user
vus: 50
block_s: 0.4
rounds: 3
repeat_disturbed: 0
conditions: alike
troubles: killed,behind
trials: 1
