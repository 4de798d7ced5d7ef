"""Writes what follows from labkit's declarations into code, notebooks and pages: `make generated`."""
