# A sample of routing for data/sample: four routes, few users and connections, so that it is small.
users: 20000
routes: round-robin,least-in-flight-watched,libpq,haproxy-leastconn
workloads: search-users
hit_ratio: 0
conditions: alike,slowed
vus: 10
connections: 4
block_s: 0.3
warmup_s: 0.1
rounds: 3
repeat_disturbed: 0
trials: 1
rate: 50
pool: 4
