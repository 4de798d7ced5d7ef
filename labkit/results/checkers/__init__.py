"""Checks on recorded data: lost rows, split brain, read anomalies, CPU interference and incomplete runs.

They need no server, so the same code checks a run while it executes and when it is analysed later.
"""
