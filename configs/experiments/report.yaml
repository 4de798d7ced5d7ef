# What `make report` measures: short rounds, until the change is known to ± 5 %. On 2 cores the page is there within two minutes.
#   labkit run read-scaling -f configs/experiments/report.yaml
within_percent: 5
time_limit_s: 108
rounds: 20
duration_s: 12
warmup_s: 0.3
repeat_disturbed: 0
interventions_s: 18
