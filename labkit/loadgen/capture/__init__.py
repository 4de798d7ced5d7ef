"""Makes a workload of what a server really runs.

server.py and logs.py find statements, and shapes.py counts those that differ only in their constants as one. kinds.py
tells reads from writes, columns.py what a constant stands for, drawing.py where its values come from. capturing.py
writes the scripts.

A log passes through wrappers.py (with json_records.py and fragments.py), entries.py and calls.py.
"""
