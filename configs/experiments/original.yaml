# The experiment of the original report at full size: a million users, 1,000 virtual users, five minutes of each
# load on each arm, searches for users that do not exist. The original gave every node a pool of its own: its two
# arms are the first and the last here, `connections` to each node. They differ in their nodes and in their
# connections, so the two arms between them are measured too: each comparison then varies one factor. About 50 minutes.
#   labkit run read-scaling -f configs/experiments/original.yaml
#   papermill notebooks/01_read_scaling.ipynb out.ipynb -f configs/experiments/original.yaml
provider: embedded
replicas: 2
users: 1000000
locale: ru_RU
vus: 1000
hit_ratio: 0.0
workloads: get-user,search-users
connections: 32
arms: primary-only,replicas-round-robin,primary-only-more-connections,replicas-round-robin-more-connections
duration_s: 300
rounds: 10
warmup_s: 5
