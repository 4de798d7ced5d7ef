"""Graded exercises for students.

Exercises in `live_cluster` are solved on running servers. Exercises in `recorded_runs` are answered from the results of
an experiment. `ui` presents both kinds and stores the student's progress.
"""
