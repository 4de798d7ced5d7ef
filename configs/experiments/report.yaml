# The preset for `make report`. On 2 cores the report is ready within two minutes.
#   labkit run read-scaling -f configs/experiments/report.yaml
arms: primary-only,replicas-round-robin
# The arms alternate in short turns, from which all figures and charts come.
comparison: turns
duration_s: 8
# One load generator for every four cores, so that labkit does not limit the throughput.
processes: auto
# One more comparison of throughput, with a CPU quota on each node.
quota_cpus: 0.25
repeat_disturbed: 0
interventions_s: 0
