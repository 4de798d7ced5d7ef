# A sample of failover for data/sample: the primary and its replicas' connections to it are lost, and commits waited for none.
mode: async
fault: kill-all-behind
before_s: 2
after_s: 1
