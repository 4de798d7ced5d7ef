"""HTML reports of runs and comparisons, and the formatted tables that reports and notebooks show.

`template` executes a Markdown template as a notebook, `sections` and `page` render that as one HTML file, and `report`
is the entry point. `sentences` is public, and `labkit.tables` lists the public tables.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(__name__, submodules=["report", "sentences", "tables"])
