"""Extra: runs and workloads that are made from what other tools wrote.

`request_logs` imports the logs of other load generators, and `recording` samples a cluster under their load.
`k6_summaries` reads the summary of a k6 test. `capture` derives a workload from a server's statistics or log.
"""
