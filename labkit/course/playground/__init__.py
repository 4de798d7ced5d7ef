"""The playground: a temporary three-node cluster that takes shop orders while a student breaks and repairs it.

This package runs the cluster and its load, and polls the servers ten times a second. From each poll it builds an
animation frame, a hint, and the progress of the quests (guided tasks). The `ui` package shows these in a browser or a
notebook cell.
"""
