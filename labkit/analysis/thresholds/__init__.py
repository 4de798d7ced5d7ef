"""Thresholds such as `p99 < 50 ms`, and whether a run holds them: docs/thresholds.md.

`written` reads them, `subjects` finds what they are about, `ranges` says how sure a figure is, `judging` decides, and
`results` is what is shown of that.
"""
