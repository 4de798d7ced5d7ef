# Where replicas help: both read loads on one, two and three nodes, with the machine's CPU shared by all of them and with
# a quarter of a CPU for each. About seven minutes.
#   labkit run cpu-budget -f configs/experiments/cpu_budget.yaml
#   papermill notebooks/02_where_replicas_help.ipynb out.ipynb -f configs/experiments/cpu_budget.yaml
replicas: 2
users: 100000
workloads: get-user,search-users
arms: primary-only,replicas-round-robin-1,replicas-round-robin,all-nodes-round-robin
budgets: shared,limited
node_cpus: 0.25
vus: 1000
connections: 30
duration_s: 12
warmup_s: 0.5
comparison: turns
repeat_disturbed: 0
interventions_s: 0
