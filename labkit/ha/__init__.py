"""High availability: the built-in failover, and HA managers such as Patroni."""
