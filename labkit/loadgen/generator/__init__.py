"""The load generator: one event loop per process that sends requests over libpq or HTTP and records each of them.

This package holds arrival processes, connections, the event loop (`LoadEngine`) and the worker processes that run it.
The requests are defined in `labkit.loadgen.workloads`, and the routing policies in `labkit.loadgen.routing`.
"""
