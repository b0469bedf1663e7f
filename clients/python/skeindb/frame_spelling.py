"""Restores what a frame cannot hold when it is written back, by comparison with the stored row.

A column has one type, and a cell in every row. So an absent field becomes a null, an integer among
fractions becomes a float, and a long number is rounded. If the stored value would be read as the
cell's value, the program has not changed the cell, and the stored form is kept. So are the fields
that have no column.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Hashable
from contextlib import suppress
from datetime import datetime, time
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID

import pyarrow as pa

from . import frame_types
from .core.bulk import Respell
from .core.exact_json import NUMBERS, ExactFloat, from_json
from .core.models import MISMATCH, loader
from .core.preserving import counterparts

_FLOAT_FORMATS = {pa.float16(): "e", pa.float32(): "f"}


def _rounded(format: str, number: Any) -> bytes:
    return struct.pack(format, loader(float)(number))


def _reader(type: pa.DataType) -> Callable[[Any], Any] | None:
    """Converts JSON to the value of a cell, if the type gives one value several forms."""
    if (kind := frame_types.python_type(type)) in (Decimal, datetime, time, UUID):
        return loader(kind)
    if kind is float and type in _FLOAT_FORMATS:
        return partial(_rounded, _FLOAT_FORMATS[type])
    return None


def _as_cell(type: pa.DataType, value: Any) -> Hashable:
    """What a frame shows of a value."""
    if frame_types.is_encoded(type):
        return _as_cell(type.value_type, value)
    if isinstance(value, dict) and pa.types.is_struct(type):
        return tuple(_as_cell(it.type, value.get(it.name)) for it in type)
    if isinstance(value, dict) and pa.types.is_map(type):
        return tuple((name, _as_cell(type.item_type, it)) for name, it in value.items())
    if isinstance(value, list) and frame_types.is_sequence(type):
        return tuple(_as_cell(type.value_type, it) for it in value)
    read = _reader(type) or (float if pa.types.is_floating(type) else repr)
    try:
        return read(value)
    except (*MISMATCH, struct.error):
        return repr(value)


def _scalar(read: Callable[[Any], Any], new: Any, stored: Any) -> Any:
    try:
        return stored if read(new) == read(stored) else new
    except (*MISMATCH, struct.error):
        return new


def _number(inner: Respell, new: Any, stored: Any) -> Any:
    """A decimal is text, unless it replaces a number."""
    if type(new) is str and type(stored) in NUMBERS:
        with suppress(ValueError):
            if type(number := from_json(new)) in NUMBERS:
                new = number
    return inner(new, stored)


def _untyped(new: Any, stored: Any) -> Any:
    if type(new) is dict:
        return _fields({}, False, new, stored)
    if type(new) is list:
        return _elements(_untyped, new, stored)
    if type(new) is float and type(stored) in (int, ExactFloat):
        return _scalar(float, new, stored)
    return new


def _elements(inner: Respell, new: Any, stored: Any) -> Any:
    if not (type(new) is type(stored) is list):
        return new
    return [*map(inner, new, stored), *new[len(stored) :]]


def _records(inner: Respell, as_cell: Callable[[Any], Hashable], new: Any, stored: Any) -> Any:
    """Respells a list of structs, whose hidden fields must follow an element that has moved."""
    if not (type(new) is type(stored) is list):
        return new
    found = counterparts([*map(as_cell, new)], [*map(as_cell, stored)])
    pairs = zip(new, found, strict=True)
    return [it if old is None else inner(it, stored[old]) for it, old in pairs]


def _entries(inner: Respell, new: Any, stored: Any) -> Any:
    if not (type(new) is type(stored) is dict):
        return new
    return {name: inner(it, stored[name]) if name in stored else it for name, it in new.items()}


def _fields(inner: dict[str, Respell], merges: bool, new: Any, stored: Any) -> Any:
    """Respells an object whose fields have come from columns, or from a struct."""
    if not (type(new) is type(stored) is dict):
        return new
    kept = {}
    for name, it in stored.items():
        # A model's default must not overwrite a field that has no column.
        if merges and (name not in inner or name not in new):
            kept[name] = it
        elif name in new:
            kept[name] = inner.get(name, _untyped)(new[name], it)
    return kept | {name: it for name, it in new.items() if it is not None and name not in stored}


def _row(fields: Respell, new: Any, stored: Any) -> Any:
    """The value `null` has a null in every column."""
    return fields(new, {}) or None if stored is None and type(new) is dict else fields(new, stored)


def has_struct(type: pa.DataType) -> bool:
    return any(map(pa.types.is_struct, frame_types.nested_types(type)))


def for_type(type: pa.DataType, merges: bool) -> Respell:
    """With `merges`, an object keeps the stored fields that its struct lacks."""
    if pa.types.is_struct(type):
        return partial(_fields, {it.name: for_type(it.type, merges) for it in type}, merges)
    if pa.types.is_map(type):
        return partial(_entries, for_type(type.item_type, merges))
    if frame_types.is_sequence(type):
        inner = for_type(type.value_type, merges)
        if has_struct(type):
            return partial(_records, inner, partial(_as_cell, type.value_type))
        return partial(_elements, inner)
    if frame_types.is_encoded(type):
        return for_type(type.value_type, merges)
    respell = partial(_scalar, read) if (read := _reader(type)) else _untyped
    # A model may turn any numeric column into decimals.
    is_numeric = frame_types.python_type(type) in (Decimal, int, float)
    return partial(_number, respell) if is_numeric else respell


def for_columns(types: dict[str, pa.DataType], merges: bool) -> Respell:
    return partial(_row, for_type(pa.struct(types), merges))


def is_needed(column: pa.ChunkedArray) -> bool:
    """Whether two different stored values could have become the same cell of this column."""
    return bool(column.null_count) or frame_types.python_type(column.type) not in (bool, int, str)
