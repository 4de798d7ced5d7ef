"""Code that several experiments use, and the core does not."""
