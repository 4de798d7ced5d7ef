"""Temporary clusters for an application's tests, from `labkit.cluster()` or the pytest fixtures.

A cluster exists for one with-block. A test can inject faults into it, and reset it to a snapshot.
"""
