"""The summary and the tables of a run that `labkit.load_test` or `background_load` recorded."""
