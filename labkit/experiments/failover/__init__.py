"""The `failover` experiment: one loss of the primary under write load, followed by an audit of every row.

`FailoverDrill` runs the steps all at once or one by one. `durability_matrix` repeats the same trial many times.
"""
