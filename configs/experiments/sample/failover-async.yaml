# A sample of failover for data/sample: async replication; the replicas are disconnected, then the primary is killed.
mode: async
fault: kill-all-behind
before_s: 2
after_s: 1
