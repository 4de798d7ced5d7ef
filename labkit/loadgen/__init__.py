"""Load generation: everything that sends queries to a cluster in order to test it.

`generator` runs load tests, `workloads` defines their requests, `dataset` seeds their tables, and `capture` derives a
workload from a real server. `routing` decides which node serves a request, and `service` is an HTTP service that a load
can go through.
"""
