"""The built-in failover as an HA manager.

One watcher process monitors all nodes of a cluster, promotes a replica when the primary fails, and rejoins the old
primary. The failover steps themselves are in `labkit.failover`.
"""
