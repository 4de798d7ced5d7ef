"""Reads the statements and parameter values that PostgreSQL has logged, for lab 6 and `labkit capture`.

wrappers.py removes what log collectors add, entries.py parses the log's formats, and calls.py joins the entries of
each statement.
"""
