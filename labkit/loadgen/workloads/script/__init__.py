"""Workloads in pgbench's script language: read with every problem at once, and evaluated as pgbench does.

reading.py turns text into the steps of commands.py; expressions.py parses what \\set and \\if take, evaluation.py makes
functions of it, values.py and randoms.py have the operators and functions. setup.py reads files that make tables.
Only tables.py, which runs them, and asking.py need a server.
"""
