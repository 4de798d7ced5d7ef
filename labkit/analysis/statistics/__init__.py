"""Statistical methods: confidence intervals, comparisons of arms and runs, bottleneck analysis and curve fitting.

Methods that several experiments can use belong here. docs/statistics.md describes them and their measured coverage.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(__name__, submodules=["compare", "intervals", "scalability_law"])
