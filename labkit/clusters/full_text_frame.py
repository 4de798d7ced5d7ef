"""A DataFrame for tables of sentences and settings."""

from __future__ import annotations

import pandas as pd


class FullTextFrame(pd.DataFrame):
    """A DataFrame that shows every cell in full; by default pandas truncates text after 50 characters."""

    @property
    def _constructor(self) -> type[pd.DataFrame]:
        return type(self)

    def _repr_html_(self) -> str:
        # Without these classes, a notebook typesets the text between two dollar signs as a formula.
        return str(self.to_html(classes="tex2jax_ignore mathjax_ignore"))

    def __repr__(self) -> str:
        return str(self.to_string(line_width=pd.get_option("display.width")))
