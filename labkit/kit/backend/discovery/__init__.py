"""Finds the backend of a Compose project, its table of users and its requests."""
