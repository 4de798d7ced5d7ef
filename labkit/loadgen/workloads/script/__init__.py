"""Workloads written in pgbench's script language, parsed and evaluated as pgbench does.

parser.py turns a script into the steps of steps.py and reports all errors at once; expressions.py parses the
expressions of \\set and \\if, and evaluation.py compiles them with values.py and random_functions.py. Only
validation.py and setup_runner.py need a server.
"""
