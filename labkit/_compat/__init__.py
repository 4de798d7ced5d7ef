"""Keeps programs that were written for earlier releases working. No other part of labkit mentions an old name.

The old names are data in `old_names/`, and `import_hook.py` applies them to each module as it is imported. An old name
resolves to today's, with a DeprecationWarning. When you move or rename something, add a line there.
"""
