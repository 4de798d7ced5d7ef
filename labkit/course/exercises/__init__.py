"""Graded exercises for students.

`live_cluster` has those that are solved on a live cluster, and `recorded_runs` those that are answered from a run.
`ui` presents both kinds and stores the student's progress.
"""
