"""Changing a server's settings, and recording them for a run."""
