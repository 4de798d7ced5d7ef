# A sample of failover for data/sample: the primary is killed while commits wait for one of two replicas.
mode: ANY 1
before_s: 2
after_s: 1
