"""The `quorum-commit` experiment: the commit latency of each replication mode and synchronous_commit level.

It also stops replicas, to show which commits block and what cancelling a blocked commit does.
"""
