"""The playground: a temporary three-node cluster that takes shop orders while a student breaks and repairs it.

This package runs the cluster and its load, polls the servers ten times a second, and builds the frames, hints and
quests from the result. The `ui` package shows them in a browser or a notebook cell.
"""
