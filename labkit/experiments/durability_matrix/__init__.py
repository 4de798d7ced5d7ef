"""The `durability-matrix` experiment: which commits survive a failover.

For each replication mode, synchronous_commit level and fault, it repeats the trial of the `failover` experiment on new
clusters, and counts the lost rows.
"""
