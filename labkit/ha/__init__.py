"""High availability: the built-in failover, HA managers such as Patroni, and temporary clusters for tests."""
