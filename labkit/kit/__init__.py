"""The kit: `labkit.up`, `down`, `seed`, `load_test`, `background_load` and `audit`, and the code that measures a load.

The experiments are built from the same parts. Start reading at `load_tests.py`.
"""
