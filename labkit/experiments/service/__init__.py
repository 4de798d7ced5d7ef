"""The `service` experiment: the effect of replicas on reads that pass through an HTTP service.

It compares reads over HTTP with direct reads, breaks down a request's latency and CPU time, and varies the size of the
connection pools.
"""
