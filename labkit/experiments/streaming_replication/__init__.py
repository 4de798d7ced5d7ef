"""The `streaming-replication` experiment, which observes replicas of a running primary.

It records WAL positions and lag, stale reads, a recovery conflict, and the loss of a replication slot.
"""
