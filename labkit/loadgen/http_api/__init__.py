"""Requests to the user's own HTTP API as a workload: the server's address, the templates, and their weighted mix."""
