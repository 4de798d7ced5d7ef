"""Load generation: the load generator, its workloads and datasets, and read routing.

`generator` runs load tests, `workloads` defines their requests, `dataset` seeds their tables, and `routing` decides
which node serves a request. Two packages are extras: the HTTP service in `service`, and `routing.balancers`.
"""
