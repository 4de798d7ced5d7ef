"""labkit's own failover steps as a manager: one program watches all nodes of a cluster, and promotes by itself."""
