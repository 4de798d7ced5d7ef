"""Result tables for display: DataFrames of text, with rounded numbers and units in the labels."""

from labkit.analysis.report.side_by_side_table import side_by_side
from labkit.analysis.report.tables import (
    FIGURES,
    bottleneck,
    by_arm,
    comparisons,
    conditions,
    conditions_of,
    disk_space,
    errors,
    figures,
    headline,
    littles_law,
    original_differences,
    parameters,
    replication,
    turns,
    two_runs,
    utilisation,
)

__all__ = [
    "FIGURES",
    "bottleneck",
    "by_arm",
    "comparisons",
    "conditions",
    "conditions_of",
    "disk_space",
    "errors",
    "figures",
    "headline",
    "littles_law",
    "original_differences",
    "parameters",
    "replication",
    "side_by_side",
    "turns",
    "two_runs",
    "utilisation",
]
