"""The figures of a read-scaling run: those of any read load."""

from __future__ import annotations

from labkit import renamed
from labkit.analysis import frames
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare

headline = frames.headline
table = tables.headline
differences = compare.arms
validity = frames.validity

renamed.names(__name__)
