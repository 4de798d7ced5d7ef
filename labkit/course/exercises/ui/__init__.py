"""The student's interface to the exercises.

It has the notebook widget with its controller, and what the widget shares with the CLI: the ordered registry of
exercises and the log of submissions.
"""
