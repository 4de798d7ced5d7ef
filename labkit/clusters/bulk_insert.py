"""`Node.insert`: a DataFrame through COPY FROM STDIN.

The data is in COPY's text format. In CSV, the line number of an error would also count the newlines inside values.
"""

from __future__ import annotations

import datetime as dt
import json
import re
from typing import Any

import numpy as np
import pandas as pd
import psycopg
import pyarrow as pa
import pyarrow.compute as pc
from psycopg import abc, sql
from psycopg.adapt import PyFormat, Transformer

from labkit.clusters.sql import Connection
from labkit.errors import BadInput, ClusterError

_CHUNK_ROWS = 10_000  # the server loads one chunk while the next is encoded
_LARGEST_EXACT_FLOAT = 2.0**53
_ESCAPES = {"\\": r"\\", "\t": r"\t", "\n": r"\n", "\r": r"\r"}
_ENCODING_ERRORS = (ValueError, TypeError, psycopg.Error)
_COLUMNS = """SELECT attname::text, atttypid::regtype::text FROM pg_attribute
WHERE attrelid = %s::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""
# "COPY users, line 3, column age: ...", in the language of lc_messages.
_COPY_CONTEXT = re.compile(r"^COPY .+?, \w+ (\d+)(?:, \w+ (.+?) ?:)?", re.MULTILINE)


def insert_frame(connection: Connection, table: str, rows: pd.DataFrame, node: str) -> None:
    """Load `rows` with one COPY statement, on a new connection. Raises BadInput and ClusterError."""
    if not isinstance(table, str) or not isinstance(rows, pd.DataFrame):
        raise BadInput('insert takes the name of a table and a DataFrame: node.insert("users", pd.DataFrame(rows))')
    try:
        connection.execute("SET client_encoding = 'UTF8'")
        query = "SELECT coalesce(to_regclass(quote_ident(%(name)s)), %(name)s::text::regclass)::text"
        ((quoted_table,),) = connection.execute(query, {"name": table})
        types: dict[str, str] = {row[0]: row[1] for row in connection.execute(_COLUMNS, [quoted_table])}
        if levels := [name for name in rows.index.names if name in types and name not in rows.columns]:
            rows = rows.reset_index(levels).set_axis(rows.index)
        if (unknown := [repr(name) for name in rows.columns if name not in types]) or rows.columns.empty:
            problem = f"unknown columns {', '.join(unknown)}" if unknown else "no columns"
            raise BadInput(f"rows: the DataFrame has {problem}; {table} has {', '.join(types)}")
        columns = sql.SQL(", ").join(map(sql.Identifier, rows.columns))
        statement = sql.SQL("COPY {} ({}) FROM STDIN").format(sql.SQL(quoted_table), columns)
        with connection.cursor().copy(statement) as copy:
            for start in range(0, len(rows), _CHUNK_ROWS):
                copy.write(_encode_chunk(rows, start, types, Transformer(connection)))
    except psycopg.Error as error:
        if connection.broken:
            reason = f"the connection broke, so {table} has either all of the rows or none: {error}"
        else:
            reason = "\n".join(filter(None, [error.diag.message_primary or str(error), error.diag.message_detail]))
            if (context := _COPY_CONTEXT.search(error.diag.context or "")) and int(context[1]) <= len(rows):
                reason = f"{_locate(rows, int(context[1]) - 1, context[2] or error.diag.column_name)}: {reason}"
            reason = f"nothing was inserted: {reason}"
        raise ClusterError(reason, node=node) from error


def _locate(rows: pd.DataFrame, position: int, column: object) -> str:
    """Name a row by its index label, and by its position if that differs."""
    label = str(rows.index[position])
    row = f"row {label}" if label == str(position) else f"row {label} (iloc[{position}])"
    return f"{row}, column {column}" if column else row


def _encode_chunk(rows: pd.DataFrame, start: int, types: dict[str, str], adapters: abc.Transformer) -> memoryview:
    fields = []
    for name, column in rows.iloc[start : start + _CHUNK_ROWS].items():
        try:
            fields.append(_encode_column(column, types[str(name)], adapters))
        except _ENCODING_ERRORS:
            for offset in range(len(column)):  # find the value that failed
                try:
                    _encode_column(column.iloc[offset : offset + 1], types[str(name)], adapters)
                except _ENCODING_ERRORS as error:
                    raise BadInput(f"nothing was inserted: {_locate(rows, start + offset, name)}: {error}") from None
            raise
    fields[-1] = pc.binary_join_element_wise(fields[-1], "", "\n")
    return _concatenate(pc.binary_join_element_wise(*fields, "\t"))


def _concatenate(texts: pa.Array) -> memoryview:
    return memoryview(pc.binary_join(pa.ListArray.from_arrays([0, len(texts)], texts), "")[0].as_buffer()).cast("B")


def _encode_column(column: pd.Series[Any], sql_type: str, adapters: abc.Transformer) -> pa.Array:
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


def _format_with_arrow(column: pd.Series[Any], sql_type: str) -> pa.Array | None:
    """Format text, numbers, booleans, dates or timestamps without a Python loop. Return None for other values."""
    if isinstance(column.dtype, pd.CategoricalDtype | pd.SparseDtype):
        column = column.astype(object)
    if column.dtype == object:
        objects = column.to_numpy()
        if pd.api.types.infer_dtype(objects) == "string":
            return pa.array(objects, pa.string(), from_pandas=True)
        if set(map(type, objects)) - {type(None), type(pd.NaT)} != {dt.date}:
            return None
        values = pa.array(objects, pa.date32(), from_pandas=True)
    elif column.dtype.kind in "biufMU" or isinstance(column.dtype, pd.StringDtype):
        values = pa.array(column, from_pandas=True)
    else:
        return None
    if isinstance(values, pa.ChunkedArray):
        values = pa.concat_arrays(values.chunks)
    if getattr(values.type, "tz", None) and sql_type == "timestamp with time zone":
        in_utc = values.cast(pa.timestamp(values.type.unit))  # much faster to format than local times
        return pc.binary_join_element_wise(in_utc.cast(pa.string()), "Z", "")
    texts = values.cast(pa.string())
    if pa.types.is_floating(values.type):  # pandas turns integers with a NULL into floats, and bigint rejects 1e+10
        values = values.cast(pa.float64())
        is_integer = pc.and_(pc.equal(pc.floor(values), values), pc.less(pc.abs(values), _LARGEST_EXACT_FLOAT))
        return pc.if_else(is_integer, values.cast(pa.int64(), safe=False).cast(pa.string()), texts)
    return texts


def _unwrap_integers(value: Any) -> Any:
    """Convert NumPy integers and arrays, also in lists and dicts: JSON and arrays of mixed types reject them."""
    if isinstance(value, dict):
        return {_unwrap_integers(key): _unwrap_integers(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_unwrap_integers, value))
    is_integer = isinstance(value, np.integer) and value.dtype.kind in "iu"  # timedelta64 is a subclass
    return value.tolist() if is_integer or isinstance(value, np.ndarray) else value


def _format_value(value: Any, sql_type: str, adapters: abc.Transformer) -> str | bytes:
    value = _unwrap_integers(value)
    if isinstance(value, str | np.datetime64):
        return str(value)
    if isinstance(value, dict) or sql_type in ("json", "jsonb"):
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, float) and value.is_integer() and abs(value) < _LARGEST_EXACT_FLOAT:
        value = int(value)
    return bytes(adapters.get_dumper(value, PyFormat.TEXT).dump(value) or b"")
