"""The pandas dtype of a `pg_lsn` column.

The dtype `object` is not enough: pandas 3 converts such a column to text before it sorts by several columns, groups or
builds an index, and `0/FFF8000` would then follow `0/10004000`.
"""

import operator
import re
from collections.abc import Callable, Iterable, Sequence
from functools import partialmethod
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from pandas.api.extensions import ExtensionArray, ExtensionDtype, register_extension_dtype, take
from pandas.api.indexers import check_array_indexer

from labkit._internal.lsn import parse_lsn
from labkit.clusters.queries.query_values import Lsn


def _is_lsn(text: str | None) -> bool:
    return re.fullmatch("[0-9A-F]{1,8}/[0-9A-F]{1,8}", text or "", re.IGNORECASE) is not None


@register_extension_dtype
class LsnDtype(ExtensionDtype):
    """The dtype `pg_lsn`, whose values are `Lsn` or None."""

    name, type, na_value = "pg_lsn", str, None

    @classmethod
    def construct_array_type(cls) -> Any:
        return LsnArray


class LsnArray(ExtensionArray):
    """A column of LSNs. The methods are those that pandas requires of an extension array."""

    dtype = LsnDtype()

    def __init__(self, values: Iterable[Any]) -> None:
        self._lsns = np.array([None if pd.isna(value) else Lsn(value) for value in values], dtype=object)

    @classmethod
    def _from_sequence(cls, scalars: Iterable[Any], **_: object) -> LsnArray:
        array = cls(scalars)
        if not all(lsn is None or _is_lsn(lsn) for lsn in array._lsns):
            raise ValueError("not all values are LSNs")  # pandas then chooses another dtype, as after `map`
        return array

    @classmethod
    def _from_factorized(cls, values: Iterable[Any], _original: LsnArray) -> LsnArray:
        return cls(values)

    @classmethod
    def _concat_same_type(cls, to_concat: Sequence[LsnArray]) -> LsnArray:
        return cls(np.concatenate([array._lsns for array in to_concat]))

    def __len__(self) -> int:
        return len(self._lsns)

    def __getitem__(self, key: Any) -> Any:
        selected = self._lsns[check_array_indexer(self, key)]
        return LsnArray(selected) if isinstance(selected, np.ndarray) else selected

    def __setitem__(self, key: Any, value: Any) -> None:
        lsns = LsnArray(value)._lsns if pd.api.types.is_list_like(value) else LsnArray([value])[0]
        self._lsns[check_array_indexer(self, key)] = lsns

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_str_"):  # the methods behind `Series.str`
            return getattr(pd.arrays.NumpyExtensionArray(self._lsns), name)
        raise AttributeError(name)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        return np.array(self._lsns, dtype=dtype or object)  # by default, NumPy would convert the values to text

    def __arrow_array__(self, type: object = None) -> Any:
        return pd.array(self._lsns, dtype="string[pyarrow]").__arrow_array__(type)

    def __add__(self, other: Any) -> Any:
        return self.astype("string") + other

    def __radd__(self, other: Any) -> Any:
        return other + self.astype("string")

    @property
    def nbytes(self) -> int:
        return self._lsns.nbytes

    def isna(self) -> NDArray[np.bool_]:
        return pd.isna(self._lsns)

    def copy(self) -> LsnArray:
        return LsnArray(self._lsns)

    def take(self, indexer: Any, *, allow_fill: bool = False, fill_value: Any = None) -> LsnArray:
        return LsnArray(take(self._lsns, indexer, allow_fill=allow_fill, fill_value=fill_value))

    def _values_for_argsort(self) -> NDArray[np.uint64]:
        # Other text, which `fillna` may have put in the place of a NULL, sorts first.
        return np.array([parse_lsn(lsn) if _is_lsn(lsn) else 0 for lsn in self._lsns], dtype=np.uint64)

    def _reduce(self, name: str, *, skipna: bool = True, keepdims: bool = False, **_: object) -> Any:
        if name not in ("min", "max"):
            raise TypeError(f"LSNs have no {name}; subtract '0/0' to get their positions in bytes")
        known: Iterable[Lsn] = self._lsns[~self.isna()] if skipna or not self.isna().any() else []
        extreme = (min if name == "min" else max)(known, default=None)
        return LsnArray([extreme]) if keepdims else extreme

    def _accumulate(self, name: str, *, skipna: bool = True, **_: object) -> LsnArray:
        if name not in ("cummin", "cummax"):
            raise TypeError(f"LSNs have no {name}; subtract '0/0' to get their positions in bytes")
        is_known = ~(self.isna() if skipna else np.logical_or.accumulate(self.isna()))
        extremes = np.full(len(self), None, dtype=object)
        extremes[is_known] = (np.minimum if name == "cummin" else np.maximum).accumulate(self._lsns[is_known])
        return LsnArray(extremes)

    def _apply(self, function: Callable[[Any, Any], Any], if_null: bool | None, other: Any) -> Any:
        """Apply an operator to each pair of values. `if_null` is the result if either of them is NULL."""
        if isinstance(other, pd.Series | pd.DataFrame | pd.Index):
            return NotImplemented  # pandas aligns the operands, and calls this method again
        pairs = zip(self._lsns, other if pd.api.types.is_list_like(other) else [other] * len(self), strict=True)
        results = [if_null if left is None or pd.isna(right) else function(left, right) for left, right in pairs]
        return pd.array(results, dtype="Int64") if if_null is None else np.array(results, dtype=bool)

    __eq__ = partialmethod(_apply, operator.eq, False)
    __ne__ = partialmethod(_apply, operator.ne, True)
    __lt__ = partialmethod(_apply, operator.lt, False)
    __le__ = partialmethod(_apply, operator.le, False)
    __gt__ = partialmethod(_apply, operator.gt, False)
    __ge__ = partialmethod(_apply, operator.ge, False)
    __sub__ = partialmethod(_apply, operator.sub, None)
    __rsub__ = partialmethod(_apply, lambda lsn, other: other - lsn, None)
    __hash__ = None  # type: ignore[assignment]
