"""Keeps programs that were written for earlier releases working.

Old module paths, names and attributes are resolved here on first use, with a DeprecationWarning. Do not add features
here. When a public name moves, add a line to `moved_names.py` or `legacy_attributes.py`.
"""
