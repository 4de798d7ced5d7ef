"""pg_auto_failover as an HA manager.

A monitor, which is a separate PostgreSQL server, assigns each node a goal state. A pg_autoctl process (the keeper) on
each node brings its server into that state.
"""
