"""The student's interface to the exercises.

This package holds the notebook widget and its controller. It also holds the registry of exercises and the log of
submissions, which the CLI uses too.
"""
