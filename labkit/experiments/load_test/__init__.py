"""The load-testing kit: `labkit.load_test`, `background_load`, `seed` and `audit`.

These functions work on a cluster that the user has started, and share their load code with the experiments. The summary
and the report of a load test are here too.
"""
