"""Replication between nodes: topology, lag, synchronous commits, disconnection, promotion, timelines and WAL."""
