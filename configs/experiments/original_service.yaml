# The experiment of the original report as it was: through an HTTP service, a million users, 1,000 virtual users, five
# minutes of each load on the primary alone and on two replicas round-robin, searches for users that do not exist. The
# arms have equally many database connections. The same load is also sent through two service processes, and directly
# to the database. About an hour and a half.
#   labkit run service -f configs/experiments/original_service.yaml
#   papermill notebooks/08_through_a_service.ipynb out.ipynb -f configs/experiments/original_service.yaml
provider: embedded
replicas: 2
users: 1000000
locale: ru_RU
vus: 1000
hit_ratio: 0.0
workloads: get-user,search-users
connections: 32
duration_s: 300
rounds: 10
warmup_s: 5
pool_sizes: 1,2,4,8,16,32,64
step_s: 10
step_rounds: 6
