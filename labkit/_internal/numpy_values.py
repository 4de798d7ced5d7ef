"""Conversion of the NumPy values that users take from DataFrames. This module does not import NumPy."""

from typing import Any


def unwrap_numpy(value: Any) -> Any:
    """Convert a NumPy scalar to Python's type, and an array or a Series to a list. Return other values unchanged."""
    return value.tolist() if hasattr(value, "dtype") and hasattr(value, "tolist") else value


def unwrap_numpy_fields(instance: object, *names: str) -> None:
    """Apply `unwrap_numpy` to fields of a frozen dataclass, from its `__post_init__`."""
    for name in names:
        object.__setattr__(instance, name, unwrap_numpy(getattr(instance, name)))
