# Fewer policies and no faults, in less than a minute; rare anomalies may not occur.
#   labkit run read-consistency -f configs/experiments/quick/read-consistency.yaml
policies: primary-only,round-robin,sticky-replica,token-wait
scenarios: steady
