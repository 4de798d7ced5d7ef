# The preset for `make report`. On 2 cores the report is ready within two minutes.
#   labkit run read-scaling -f configs/experiments/report.yaml
arms: primary-only,replicas-round-robin
# Continuous load on each arm, for the charts and the absolute figures.
rounds: 1
duration_s: 9
# Short interleaved turns, for the change of throughput: on shared cores, and with a CPU quota on each node.
comparison: turns
turns_s: 7
quota_cpus: 0.25
repeat_disturbed: 0
interventions_s: 0
