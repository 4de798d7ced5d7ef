"""PostgreSQL clusters and their nodes: the SQL that labkit runs on them, promotion, and synchronous replication.

`providers/` creates or attaches to the servers, and `system/` manages the processes, accounts and ports that they need.
`queries/` runs a user's SQL, `settings/` changes settings, `logs/` reads server logs, and `replication/` observes and
controls replication. `relays/` simulates the network, and `reservation/` gives one process exclusive use of a cluster.
The failover is in `labkit.failover`.
"""
