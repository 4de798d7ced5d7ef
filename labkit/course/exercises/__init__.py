"""Graded exercises for students.

`on_servers` has those that are solved on a live cluster, and `on_runs` those that are answered from a recorded run.
`ui` presents both kinds and stores the student's progress.
"""
