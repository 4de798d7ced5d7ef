"""pg_auto_failover: a monitor that decides, and pg_autoctl at each node, which does as it is told."""
