"""The keyword options of load tests, for editors and type checkers. `LoadTestOptions` validates their values."""

import os
from collections.abc import Sequence
from concurrent.futures import Executor
from typing import Any, Literal, TypedDict

import numpy as np

from labkit._internal.names import Policy
from labkit.loadgen.generator.arrivals import ArrivalKind
from labkit.results.schema.run_record import Scalar

Integer = int | np.integer[Any]


class _SharedKeywords(TypedDict, total=False):
    think_s: float | None
    stages: str | Sequence[str] | None
    arrival: ArrivalKind | None
    max_in_flight: Integer | None
    policy: Policy | None
    timeout_s: float | None
    warmup_s: float | None
    rounds: Integer | None
    hit_ratio: float | None
    name: str | None
    define: str | None
    setup: str | os.PathLike[str] | None
    seed: Scalar | Integer  # an int; the wider type admits `seed=run.parameters["seed"]`
    seed_is_random: bool | None
    processes: Integer | Literal["auto"] | None
    sample_interval_s: float | None
    comparison: Literal["auto", "turns", "rounds"] | None
    turns_s: float | None
    repeat_disturbed: Integer | None
    rows_per_tx: Integer | None
    payload_bytes: Integer | None
    label: str | None
    note: str | None


class LoadTestKeywords(_SharedKeywords, total=False):
    """The `options` of `labkit.load_test`. None is the same as omitting an option."""

    executor: Executor | None


class BackgroundLoadKeywords(_SharedKeywords, total=False):
    """The `options` of `labkit.background_load`."""

    duration_s: float
