"""Recorded runs: the layout of a run directory, its schema, and the code that writes, reads and checks it.

This is the only interface between the code that runs experiments and the code that analyses them. Nothing here connects
to a server.
"""
