"""Statistical methods: confidence intervals, comparisons of arms and runs, and bottleneck analysis.

Methods that several experiments can use belong here. docs/statistics.md describes them and their measured coverage.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(__name__, submodules=["compare", "intervals"])
