"""High availability: the built-in failover, HA managers such as Patroni, and temporary clusters for tests.

The code that starts and stops clusters, for the user or for an experiment, is here too, because it must also start and
stop a cluster's HA manager.
"""
