"""PostgreSQL clusters and their nodes: the SQL that labkit runs on them, promotion, and synchronous replication.

`providers/` creates or attaches to the servers, and `system/` manages the processes, accounts and ports that they need.
The failover is in `labkit.failover`.
"""
