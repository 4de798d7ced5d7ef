"""A run directory: the one place where those who drive servers and those who read runs meet."""
