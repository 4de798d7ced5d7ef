"""Pass/fail thresholds such as `p99 < 50 ms`; see docs/papermill.md#thresholds.

`parser` parses them, `targets` finds the workloads, arms or trials that they apply to, and `measurements` and
`estimates` compute each metric with its confidence interval. `evaluation` decides the verdicts, and `results` formats
them.
"""
