"""`Node.insert`: a DataFrame through COPY FROM STDIN.

The data is in COPY's text format. In CSV, the line number of an error would also count the newlines inside values.
"""

from __future__ import annotations

import datetime as dt
import functools
import itertools
import json
import math
import re
import uuid
from collections.abc import Collection, Hashable
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
import pandas as pd
import psycopg
import pyarrow as pa
import pyarrow.compute as pc
from psycopg import abc, sql
from psycopg.adapt import PyFormat, Transformer
from psycopg.types.json import Json, Jsonb

from labkit._internal.notices import log_notice
from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters.queries.date_order import convert_dates_to_iso
from labkit.clusters.queries.serial_columns import advance_sequences
from labkit.clusters.sql import Connection
from labkit.errors import BadInput, ClusterError

_CHUNK_ROWS = 10_000  # the server loads one chunk while the next is encoded
_LARGEST_EXACT_FLOAT = 2.0**53
_LARGEST_EXACT_FLOAT32 = 2.0**24
_ESCAPES = {"\\": r"\\", "\t": r"\t", "\n": r"\n", "\r": r"\r"}
_ENCODING_ERRORS = (ValueError, TypeError, ArithmeticError, RecursionError, NotImplementedError, psycopg.Error)
_COLUMNS = """SELECT attname::text, atttypid, atttypmod FROM pg_attribute
WHERE attrelid = %s::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""
_TYPE = "SELECT typname::text, typbasetype, typtypmod, typelem, typrelid FROM pg_type WHERE oid = %s"
_INTEGER_TYPES = ("int2", "int4", "int8")
_FLOAT_TYPES = ("float4", "float8")
_JSON_TYPES = ("json", "jsonb")
_DATE_TYPES = ("date", "timestamp", "timestamptz")
_DATE_RANGE_TYPES = ("daterange", "tsrange", "tstzrange", "datemultirange", "tsmultirange", "tstzmultirange")
_SEPARATORS = (";", "\t", "|", ",")
_VARHDRSZ = 4  # the type modifier of char(n) and varchar(n) is n + VARHDRSZ
_UUID_LENGTH = 36  # with hyphens
# "COPY users, line 3, column age: ...", in the language of lc_messages.
_COPY_CONTEXT = re.compile(r"^COPY .+?, \w+ (\d+)(?:, \w+ (.+?) ?:)?", re.MULTILINE)
_KEEP_INDEX_TEXT = make_text_remedy(
    "if the rows of a CSV file end with a comma, add `index_col=False` to the arguments of read_csv. Otherwise name "
    'the index after its column, as in `rows.rename_axis("name")`, or discard it with `rows.reset_index(drop=True)`'
)


class _Locator(Protocol):
    """A function that names a column, and a row by its position among the copied rows, for a message."""

    def __call__(self, position: int, /, column: object) -> str: ...


@dataclass(frozen=True)
class _SqlType:
    """A type by its pg_type.typname, with the element type of an array or the field types of a composite."""

    name: str = "text"
    element: _SqlType | None = None
    fields: tuple[_SqlType, ...] = ()
    max_length: int | None = None  # the n of char(n) or varchar(n)

    def is_shorter_than(self, length: int) -> bool:
        """Return whether a text of `length` characters is too long for this type."""
        return self.max_length is not None and self.max_length < length

    def accepts_rounded_numbers(self) -> bool:
        """Return whether a float that is too large to have all its digits is an ordinary value of this type."""
        return self.name in (*_FLOAT_TYPES, *_JSON_TYPES)

    def holds_dates(self) -> bool:
        """Return whether this type is a date or a timestamp, or a range or an array of them."""
        return self.element.holds_dates() if self.element else self.name in (*_DATE_TYPES, *_DATE_RANGE_TYPES)


def _read_type(connection: Connection, oid: int, modifier: int) -> _SqlType:
    """Read a type from pg_type, replacing each domain with its base type."""
    ((name, base, base_modifier, element, relation),) = connection.execute(_TYPE, [oid])
    if base:
        return _read_type(connection, base, base_modifier)
    if name in ("bpchar", "varchar") and modifier >= _VARHDRSZ:
        return _SqlType(name, max_length=modifier - _VARHDRSZ)
    fields = _read_column_types(connection, str(relation)) if relation else {}
    return _SqlType(name, _read_type(connection, element, modifier) if element else None, tuple(fields.values()))


def _read_column_types(connection: Connection, relation: str) -> dict[str, _SqlType]:
    columns = {row[0]: (row[1], row[2]) for row in connection.execute(_COLUMNS, [relation])}
    types = {(oid, modifier): _read_type(connection, oid, modifier) for oid, modifier in set(columns.values())}
    return {name: types[oid, modifier] for name, (oid, modifier) in columns.items()}


def insert_frame(connection: Connection, table: str, rows: pd.DataFrame, node: str) -> None:
    """Load `rows` with one COPY statement, on a new connection. Raises BadInput and ClusterError."""
    if not isinstance(table, str) or not isinstance(rows, pd.DataFrame):
        raise BadInput('insert takes the name of a table and a DataFrame: node.insert("users", pd.DataFrame(rows))')
    positions = np.arange(len(rows))
    try:
        connection.execute("SET client_encoding = 'UTF8'")
        query = "SELECT coalesce(to_regclass(quote_ident(%(name)s)), %(name)s::text::regclass)::text"
        ((quoted_table,),) = connection.execute(query, {"name": table})
        types = _read_column_types(connection, quoted_table)
        matched = _expand_compact_columns(_match_columns(rows, types, table))
        if len(empty := _find_empty_rows(matched)):
            positions = np.delete(positions, empty)
            matched = matched.iloc[positions]
        connection.add_notice_handler(functools.partial(_report_unreplicated_commit, node=node, table=table))
        _copy_frame(
            connection, quoted_table, matched, types, lambda n, column: _locate(rows, int(positions[n]), column)
        )
    except ClusterError as error:
        raise ClusterError(f"nothing was inserted: {error.reason}", node=node, remedy=error.remedies) from error
    except psycopg.Error as error:
        if connection.broken:
            reason = f"the connection broke, so {table} has either all of the rows or none: {error}"
        else:
            reason = "\n".join(filter(None, [error.diag.message_primary or str(error), error.diag.message_detail]))
            if (context := _COPY_CONTEXT.search(error.diag.context or "")) and int(context[1]) <= len(positions):
                position = int(positions[int(context[1]) - 1])
                reason = f"{_locate(rows, position, context[2] or error.diag.column_name)}: {reason}"
            reason = f"nothing was inserted: {reason}"
        raise ClusterError(reason, node=node) from error
    if len(empty):
        skipped, first = format_quantity(len(empty), "row"), _locate(rows, empty[0], None)
        log_notice("%s: %s, skipped %s without any value, beginning with %s", node, table, skipped, first)


def _copy_frame(
    connection: Connection, quoted_table: str, rows: pd.DataFrame, types: dict[str, _SqlType], locate: _Locator
) -> None:
    """Run COPY and advance the sequences of the copied columns, in one transaction."""
    dates = _encode_date_columns(connection, rows, types, locate)
    columns = sql.SQL(", ").join(map(sql.Identifier, rows.columns))
    statement = sql.SQL("COPY {} ({}) FROM STDIN").format(sql.SQL(quoted_table), columns)
    with connection.transaction():
        with connection.cursor().copy(statement) as copy:
            for start in range(0, len(rows), _CHUNK_ROWS):
                copy.write(_encode_chunk(rows, start, types, dates, Transformer(connection), locate))
        numbers = [name for name in rows.columns if types[name].name in (*_INTEGER_TYPES, "numeric")]
        advance_sequences(connection, quoted_table, numbers)


def _expand_compact_columns(rows: pd.DataFrame) -> pd.DataFrame:
    """Convert categorical and sparse columns to objects once: pandas would go through them again for each chunk."""
    compact = (pd.CategoricalDtype, pd.SparseDtype)
    expanded = {name: object for name, dtype in rows.dtypes.items() if isinstance(dtype, compact)}
    return rows.astype(expanded) if expanded else rows


def _find_empty_rows(rows: pd.DataFrame) -> npt.NDArray[np.int_]:
    """Return the positions of the rows that have only missing values and blank texts, such as `,,,` in a CSV file.

    A frame of one column has no such rows, because NULL is an ordinary value there.
    """
    positions = np.arange(len(rows) if len(rows.columns) > 1 else 0)
    # Columns of Python objects are the slowest to check, so they get only the rows that the others have left.
    for _, column in sorted(rows.items(), key=lambda item: item[1].dtype == object):
        values = column if len(positions) == len(rows) else column.iloc[positions]
        is_empty = values.isna()
        if pd.api.types.infer_dtype(values) == "string":
            is_empty |= values.str.strip() == ""
        positions = positions[is_empty.to_numpy(bool)]
    return positions


def _report_unreplicated_commit(notice: psycopg.errors.Diagnostic, node: str, table: str) -> None:
    """Warn if `notice` is the server's warning that the wait for synchronous replication was cancelled."""
    if notice.source_function == "SyncRepWaitForLSN":  # The notice's text depends on lc_messages.
        log_notice(
            "%s: the rows are stored in %s, so do not insert them again. The wait for a synchronous replica was "
            "cancelled: the transaction has committed locally, but might not have been replicated",
            node,
            table,
        )


def _find_column(header: Hashable, names: Collection[str]) -> str | None:
    """Return the name that equals `header`, or else the only one that differs in letter case or surrounding spaces."""
    if not isinstance(header, str):
        return None
    if header in names:
        return header
    similar = [name for name in names if name.strip().lower() == header.strip().lower()]
    return similar[0] if len(similar) == 1 else None


def _include_index(rows: pd.DataFrame, names: Collection[str]) -> pd.DataFrame:
    """Add each level of the index whose name matches a column of the table, unless `rows` has that column."""
    missing = set(names) - {_find_column(header, names) for header in rows.columns}
    levels = [level for level in rows.index.names if _find_column(level, names) in missing]
    return rows.reset_index(levels).set_axis(rows.index) if levels else rows


def _find_unmatched_index_text(rows: pd.DataFrame, names: Collection[str]) -> str | None:
    """Return the first text in a level of the index that names no column, and that COPY would thus leave out."""
    for position, level_name in enumerate(rows.index.names):
        level = rows.index.get_level_values(position)
        if level.dtype.kind in "OU" and _find_column(level_name, names) is None:
            for label in level:
                if isinstance(label, str):
                    return label
    return None


def _match_columns(rows: pd.DataFrame, names: Collection[str], table: str) -> pd.DataFrame:
    """Return `rows` with the table's column names. Raises BadInput."""
    rows = _include_index(rows, names)
    headers_by_name: dict[str | None, list[str]] = {}
    for header in rows.columns.unique():
        headers_by_name.setdefault(_find_column(header, names), []).append(repr(header))
    problems = ["no columns"] if rows.columns.empty else []
    for name, headers in headers_by_name.items():
        if name is None:
            problems.append(f"unknown columns {', '.join(headers)}")
        elif len(headers) > 1:
            problems.append(f"several columns for {name} ({', '.join(headers)})")
    remedies = _suggest_separator(rows)
    if (label := _find_unmatched_index_text(rows, names)) is not None:
        problems.append(f"text such as {label!r:.60} in an index that names no column")
        remedies = remedies or [_KEEP_INDEX_TEXT]
    if problems:
        problem = f"rows: the DataFrame has {' and '.join(problems)}; {table} has {', '.join(names)}"
        raise BadInput(problem, remedy=remedies)
    renamed = rows.copy(deep=False)
    renamed.columns = pd.Index([_find_column(header, names) for header in rows.columns])
    return renamed


def _suggest_separator(rows: pd.DataFrame) -> list[Remedy]:
    """Return the remedy for a CSV file that was read with the wrong separator, so that its header is one column."""
    header = str(rows.columns[0]) if len(rows.columns) == 1 else ""
    separator = max(_SEPARATORS, key=header.count)
    if separator not in header:
        return []
    arguments = f"sep={json.dumps(separator)}"
    if header.startswith("sep="):  # Excel's line above the header
        arguments += ", skiprows=1"
    return [make_text_remedy(f"add `{arguments}` to the arguments of read_csv")]


def _encode_date_columns(
    connection: Connection, rows: pd.DataFrame, types: dict[str, _SqlType], locate: _Locator
) -> dict[Hashable, pa.ChunkedArray]:
    """Encode the date columns that may hold text. Raises BadInput with the problems of all, and ClusterError.

    These columns are encoded before COPY starts, because the last row can decide the order of day and month.
    """
    dates, problems = {}, []
    for name, column in rows.items():
        sql_type = types[str(name)]
        if not sql_type.holds_dates() or column.dtype.kind == "M" or column.empty:
            continue
        starts, adapters = range(0, len(rows), _CHUNK_ROWS), Transformer(connection)
        texts = pa.chunked_array([_encode_column_chunk(column, start, sql_type, adapters, locate) for start in starts])
        type_name = f"{sql_type.element.name}[]" if sql_type.element else sql_type.name
        try:
            dates[name] = convert_dates_to_iso(connection, texts, type_name, functools.partial(locate, column=name))
        except BadInput as error:
            problems += [f"nothing was inserted: {problem}" for problem in error.problems]
    if problems:
        raise BadInput(problems, subject="rows")
    return dates


def _locate(rows: pd.DataFrame, position: int, column: object) -> str:
    """Name a row by its index label, and by its position if that differs."""
    label = str(rows.index[position])
    row = f"row {label}" if label == str(position) else f"row {label} (iloc[{position}])"
    return f"{row}, column {column}" if column else row


def _encode_column_chunk(
    column: pd.Series[Any], start: int, sql_type: _SqlType, adapters: abc.Transformer, locate: _Locator
) -> pa.Array:
    """Encode the chunk of a column that begins at `start`. Raises BadInput, naming the row that failed."""
    chunk = column.iloc[start : start + _CHUNK_ROWS]
    try:
        return _encode_column(chunk, sql_type, adapters)
    except _ENCODING_ERRORS:
        for offset in range(len(chunk)):
            try:
                _encode_column(chunk.iloc[offset : offset + 1], sql_type, adapters)
            except _ENCODING_ERRORS as error:
                raise BadInput(f"nothing was inserted: {locate(start + offset, column.name)}: {error}") from None
        raise


def _encode_chunk(
    rows: pd.DataFrame,
    start: int,
    types: dict[str, _SqlType],
    dates: dict[Hashable, pa.ChunkedArray],
    adapters: abc.Transformer,
    locate: _Locator,
) -> memoryview:
    fields = []
    for name, column in rows.items():
        if name in dates:
            fields.append(dates[name].slice(start, _CHUNK_ROWS).combine_chunks())
        else:
            fields.append(_encode_column_chunk(column, start, types[str(name)], adapters, locate))
    fields[-1] = pc.binary_join_element_wise(fields[-1], "", "\n")
    return _concatenate(pc.binary_join_element_wise(*fields, "\t"))


def _concatenate(texts: pa.Array) -> memoryview:
    return memoryview(pc.binary_join(pa.ListArray.from_arrays([0, len(texts)], texts), "")[0].as_buffer()).cast("B")


def _encode_column(column: pd.Series[Any], sql_type: _SqlType, adapters: abc.Transformer) -> pa.Array:
    """Return the escaped text of each value."""
    texts = _format_with_arrow(column, sql_type)
    if texts is None:
        pairs = zip(column.tolist(), column.isna().tolist(), strict=True)
        values = [None if is_null else _format_value(value, sql_type, adapters) for value, is_null in pairs]
        texts = pa.array(values, pa.string())
    content = bytes(_concatenate(texts.drop_null()))
    if b"\0" in content:
        raise ValueError("PostgreSQL cannot store the character NUL in text")
    for character, escaped in _ESCAPES.items():
        if character.encode() in content:
            texts = pc.replace_substring(texts, character, escaped)
    return texts.fill_null(r"\N")


def _format_with_arrow(column: pd.Series[Any], sql_type: _SqlType) -> pa.Array | None:
    """Format text, numbers, booleans, dates or timestamps without a Python loop. Return None for other values."""
    if column.dtype == object:
        objects = column.to_numpy()
        if pd.api.types.infer_dtype(objects) == "string":
            return pa.array(objects, pa.string(), from_pandas=True)
        if set(map(type, objects)) - {type(None), type(pd.NaT)} != {dt.date}:
            return None
        values = pa.array(objects, pa.date32(), from_pandas=True)
    elif getattr(getattr(column.dtype, "pyarrow_dtype", column.dtype), "tz", None):
        return _format_zoned_times(column, sql_type)
    elif column.dtype.kind in "biufMU" or isinstance(column.dtype, pd.StringDtype):
        values = pa.array(column, from_pandas=True)
    else:
        return None
    # Copy even a single slice, because the time to cast one grows with its offset.
    values = pa.concat_arrays(values.chunks if isinstance(values, pa.ChunkedArray) else [values])
    if pa.types.is_floating(values.type):
        return _format_floats(values, sql_type)
    if pa.types.is_boolean(values.type):
        return pc.if_else(values, _format_boolean(True, sql_type), _format_boolean(False, sql_type))
    texts = values.cast(pa.string())
    if pa.types.is_temporal(values.type) and pc.any(pc.starts_with(texts, "<")).as_py():  # Arrow's placeholder
        raise ValueError("the year is out of range")
    return texts


def _format_boolean(value: bool, sql_type: _SqlType) -> str:
    """Return `true` or `false`, or only its first letter if the type cannot hold both words."""
    word = "true" if value else "false"
    return word[0] if sql_type.is_shorter_than(len("false")) else word


def _format_uuid(value: uuid.UUID, sql_type: _SqlType) -> str:
    """Return the text of a UUID, with hyphens if the type has room for them."""
    if sql_type.name == "bytea":
        raise ValueError("a UUID is ambiguous for bytea; pass its `.bytes`, or its text")
    return value.hex if sql_type.is_shorter_than(_UUID_LENGTH) else str(value)


def _check_digits(magnitude: float, largest_exact: float, sql_type: _SqlType) -> None:
    """Raise ValueError if a float is so large that it has lost digits, as a 19-digit id has."""
    if largest_exact <= magnitude < math.inf and not sql_type.accepts_rounded_numbers():
        advice = "read the file with `pd.read_csv(file, dtype=str)`"
        if sql_type.name not in _INTEGER_TYPES:
            advice += ', or pass `column.astype("string")` to store the rounded values'
        raise ValueError(f"a float as large as {magnitude:.3g} has lost its last digits; {advice}")


def _format_floats(values: pa.Array, sql_type: _SqlType) -> pa.Array:
    doubles = values.cast(pa.float64())
    magnitude = pc.max(pc.abs(doubles.filter(pc.is_finite(doubles)))).as_py() or 0.0
    _check_digits(magnitude, _LARGEST_EXACT_FLOAT if values.type == pa.float64() else _LARGEST_EXACT_FLOAT32, sql_type)
    texts = pc.if_else(pc.is_nan(doubles), None, values.cast(pa.string()))
    # pandas turns integers with a NULL into floats, and bigint rejects 1e+10.
    is_integer = pc.and_(pc.equal(pc.floor(doubles), doubles), pc.less(pc.abs(doubles), _LARGEST_EXACT_FLOAT))
    if sql_type.name in _FLOAT_TYPES:  # keep the sign of -0.0
        is_integer = pc.and_(is_integer, pc.not_equal(doubles, 0))
    return pc.if_else(is_integer, doubles.cast(pa.int64(), safe=False).cast(pa.string()), texts)


def _format_zoned_times(column: pd.Series[Any], sql_type: _SqlType) -> pa.Array:
    """Format times that have a zone. pandas finds the local times, because Arrow knows no summer time after 2037."""
    if isinstance(column.dtype, pd.ArrowDtype):
        column = pa.array(column).to_pandas()
    in_utc = column.dt.tz_convert(None)
    if sql_type.name == "timestamptz" or str(column.dt.tz) == "UTC":
        return pc.binary_join_element_wise(_format_with_arrow(in_utc, sql_type), "Z", "")
    local = column.dt.tz_localize(None)
    texts = _format_with_arrow(local, sql_type)
    if sql_type.name in ("timestamp", "date", "time"):
        return texts
    offsets = pa.array(local - in_utc).dictionary_encode()
    suffixes = [f"{dt.time(tzinfo=dt.timezone(offset)):%z}" for offset in offsets.dictionary.to_pylist()]
    return pc.binary_join_element_wise(texts, pa.array(suffixes, pa.string()).take(offsets.indices), "")


def _unwrap_numpy(value: Any) -> Any:
    """Convert a NumPy number or array to Python's. Times stay, because `tolist` can turn them into integers."""
    if not isinstance(value, np.generic | np.ndarray):
        return value
    if value.dtype.kind in "mM":
        return list(value) if isinstance(value, np.ndarray) else value
    return value.tolist()


def _prepare_json(value: Any) -> Any:
    value = _unwrap_numpy(value)
    if isinstance(value, dict):
        keys = list(map(_unwrap_numpy, value))
        if repeated := [key for key in keys if not isinstance(key, str) and json.dumps(key) in value]:
            raise ValueError(f"JSON keys are strings, so the key {repeated[0]} would appear twice")
        return dict(zip(keys, map(_prepare_json, value.values()), strict=True))
    return list(map(_prepare_json, value)) if isinstance(value, list | tuple) else value


def _format_element(value: Any, sql_type: _SqlType, adapters: abc.Transformer) -> Any:
    """Format an element of an array, or a nested list of elements."""
    value = _unwrap_numpy(value)
    if isinstance(value, list):
        return [_format_element(item, sql_type, adapters) for item in value]
    return _format_value(value, sql_type, adapters)


def _format_value(value: Any, sql_type: _SqlType, adapters: abc.Transformer) -> str | None:
    """Return the text of a value. psycopg's own text suits only the SQL type that psycopg would choose."""
    value = _unwrap_numpy(value)
    if isinstance(value, str):
        return str.__str__(value)  # `str` returns the name of an Enum's member
    if pd.api.types.is_scalar(value) and pd.isna(value):  # inside an array or a composite, where a number can be NaN
        return "NaN" if isinstance(value, float | Decimal) and sql_type.name in (*_FLOAT_TYPES, "numeric") else None
    if isinstance(value, bool):
        return _format_boolean(value, sql_type)
    if isinstance(value, dict) or (sql_type.name in _JSON_TYPES and not isinstance(value, Json | Jsonb)):
        return json.dumps(_prepare_json(value), ensure_ascii=False)
    if isinstance(value, uuid.UUID):
        return _format_uuid(value, sql_type)
    if isinstance(value, np.datetime64):
        return str(value)
    if isinstance(value, bytes | bytearray | memoryview) and sql_type.name != "bytea":
        try:
            return bytes(value).decode()
        except UnicodeDecodeError:
            raise ValueError("the bytes are not UTF-8 text; decode them, or use a bytea column") from None
    return _format_with_psycopg(value, sql_type, adapters)


def _format_with_psycopg(value: Any, sql_type: _SqlType, adapters: abc.Transformer) -> str:
    """Format a value with psycopg's dumper, after converting it or its elements to suit `sql_type`."""
    if isinstance(value, float) and value.is_integer():
        _check_digits(abs(value), _LARGEST_EXACT_FLOAT, sql_type)
        value = value if sql_type.name in _FLOAT_TYPES else int(value)
    elif isinstance(value, np.timedelta64):
        value = pd.Timedelta(value)
    elif isinstance(value, list):
        value = _format_element(value, sql_type.element or _SqlType(), adapters)
    elif isinstance(value, tuple):
        types = itertools.chain(sql_type.fields, itertools.repeat(sql_type.element or _SqlType()))
        value = tuple(_format_value(item, field, adapters) for item, field in zip(value, types, strict=False))
    return bytes(adapters.get_dumper(value, PyFormat.TEXT).dump(value) or b"").decode()
