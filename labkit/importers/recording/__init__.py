"""`labkit.record`: samples of a cluster under the load of another tool, with the requests from that tool's log."""
