"""The read-consistency experiment: the anomalies that sessions see when they read from replicas.

It counts stale reads, long forks and other anomalies under each read policy, and measures each policy's cost in
throughput and latency.
"""
