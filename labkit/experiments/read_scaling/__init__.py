"""The read-scaling experiment: the same read load on the primary alone and on the replicas.

It compares throughput and latency, and uses EXPLAIN to find out why a user's own queries differ between nodes.
"""
