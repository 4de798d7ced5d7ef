"""The kit: the public functions that start a cluster, load it and audit it, such as `labkit.up` and `load_test`.

Start reading at `load_tests.py`. `measuring/` and `parameters/` are shared with the experiments. `backend/` checks a
user's own backend, `temporary/` holds `labkit.cluster()`, and `notebooks/` holds `labkit.collect`.
"""
