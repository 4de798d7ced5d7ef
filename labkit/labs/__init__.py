"""The code behind the lab notebooks: each lab's job, its parameters and its finding, and the hand-in.

A lab's first cell calls `start_lab`, in `lab_start.py`, which returns the job. `own_stack/` holds lab 4 and the base
class of lab 6, `hand_in/` turns executed notebooks into a document, and `provenance/` checks that all cells of a page
used the same runs.
"""
