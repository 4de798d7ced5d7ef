"""Small utilities that every layer may import: paths, files, signals, progress, formatting and shared names.

Nothing here is public API, and nothing here connects to a server or reads a run.
"""
