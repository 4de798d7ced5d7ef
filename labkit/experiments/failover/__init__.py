"""The `failover` experiment: one loss of the primary under write load, followed by an audit of every row.

It runs either at once or step by step, as a `FailoverDrill`. `durability_matrix` repeats its trial many times.
"""

from labkit._internal import deprecation

deprecation.names(__name__)
