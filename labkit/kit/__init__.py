"""The kit: `labkit.up`, `down`, `cluster`, `seed`, `load_test`, `background_load` and `audit`.

It also holds the code that measures a load, from which the experiments are built. Start reading at `load_tests.py`.
"""
