"""The `durability-matrix` experiment: which commits survive a failover, by replication mode, level and fault.

It repeats the trial of the `failover` experiment on a new cluster each time, and counts the lost rows.
"""
