# Fewer policies, and nothing happens to the servers, in less than a minute; rare anomalies may stay unseen.
#   labkit run read-consistency -f configs/experiments/quick/read-consistency.yaml
policies: primary-only,round-robin,sticky-replica,token-wait
scenarios: steady
