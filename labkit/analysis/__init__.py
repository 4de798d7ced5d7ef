"""Analysis of recorded runs: DataFrames, statistics, thresholds, plots and reports.

Everything here reads a run directory and needs no PostgreSQL server. Code that generates load or changes a cluster
belongs elsewhere.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(__name__, submodules=["frames", "report", "statistics"])
