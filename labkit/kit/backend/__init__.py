"""Finds a user's backend, and checks it before a load: its requests, the nodes that serve them, and its capacity."""
