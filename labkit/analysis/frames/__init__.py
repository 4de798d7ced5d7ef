"""Tidy DataFrames of a recorded run. `labkit.frames` publishes and describes the functions in `__all__`."""

from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.frames.block_timeline import faults
from labkit.analysis.frames.host_cpu import disturbances, disturbed_blocks, host_cpu, unaccounted, uneven_speed
from labkit.analysis.frames.interleaved_time_slices import interleaved
from labkit.analysis.frames.load_groups import side_by_side
from labkit.analysis.frames.node_time_series import by_node
from labkit.analysis.frames.reference_report import reference
from labkit.analysis.frames.request_stats import ecdf, errors, headline, is_open, per_second, rounds, scripts
from labkit.analysis.frames.resource_samples import disk_space, not_measured, resources
from labkit.analysis.frames.saturation_rules import saturation
from labkit.analysis.frames.utilisation_and_validity import (
    littles_law,
    piled_up,
    utilisation,
    validity,
    validity_problems,
)

__all__ = [
    "blocks",
    "by_node",
    "disk_space",
    "disturbances",
    "disturbed_blocks",
    "ecdf",
    "errors",
    "faults",
    "headline",
    "host_cpu",
    "interleaved",
    "is_open",
    "littles_law",
    "not_measured",
    "per_second",
    "piled_up",
    "reference",
    "resources",
    "rounds",
    "saturation",
    "scripts",
    "side_by_side",
    "unaccounted",
    "uneven_speed",
    "utilisation",
    "validity",
    "validity_problems",
]
