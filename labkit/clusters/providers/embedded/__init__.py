"""The embedded provider, which runs servers as ordinary processes on this machine.

The package creates their data directories, records each cluster on disk, and starts, limits and measures the servers.
"""
