"""Checks that the public DataFrames can be written as Parquet and CSV."""

import contextlib
import warnings
from collections.abc import Iterable, Mapping

import pandas as pd
from releases import columns, python

from labkit.results.store import Run

RUN_METHODS = [f"labkit.Run.{name}" for name in ("audits", "events", "log", "resources", "waits")]
"""The methods that return a frame, apart from those whose columns a release records."""
_CSV_ROWS = 1000  # CSV is slow for all the requests of a run


def list_frame_functions() -> list[str]:
    """List the functions and methods that need only a run, and return a DataFrame."""
    return [name for name in python.names() if name in RUN_METHODS or columns.makes_a_table(name)]


def build_frames(run: Run, functions: Iterable[str]) -> dict[str, pd.DataFrame]:
    """Return the frame of each function that accepts this run."""
    frames = {}
    for name in functions:
        # A function may raise anything on a run of another experiment.
        with warnings.catch_warnings(action="ignore"), contextlib.suppress(Exception):
            frames[name] = python.found(name)(run)
    return {name: frame for name, frame in frames.items() if isinstance(frame, pd.DataFrame)}


def find_parquet_errors(frames: Mapping[str, pd.DataFrame]) -> dict[str, str]:
    """Write each frame as CSV, which must succeed, and as Parquet. Return Parquet's errors by the frame's name."""
    errors = {}
    for name, frame in frames.items():
        frame.head(_CSV_ROWS).to_csv()
        try:
            with warnings.catch_warnings(action="ignore"):
                frame.to_parquet()
        except (ValueError, TypeError, NotImplementedError) as error:
            errors[name] = str(error)
    return errors
