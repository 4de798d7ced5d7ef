# One loss of the primary, in about six seconds.
#   labkit run failover -f configs/experiments/quick/failover.yaml
before_s: 1
after_s: 0.5
