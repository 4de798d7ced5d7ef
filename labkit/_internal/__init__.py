"""Code that every layer may import: fault declarations, secret masking, log parsing, paths, files and formatting.

Nothing here is public API, and nothing here connects to a server or reads a run.
"""
