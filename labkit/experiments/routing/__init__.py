"""The `routing` experiment: load balancers compared with client-side round-robin for reads from replicas.

It measures each route's throughput, latency and CPU use in normal operation, and then its behaviour while a replica or
the primary fails.
"""
