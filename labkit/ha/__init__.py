"""High availability: the built-in failover, HA managers such as Patroni, and temporary clusters for tests.

Starting, stopping and leasing clusters is here too, because a cluster may have a manager.
"""
