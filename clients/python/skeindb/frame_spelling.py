"""Restores what a frame cannot hold when it is written back, by comparison with the stored row.

A column has one type, and a cell in every row. So an absent field becomes a null, an integer among
fractions becomes a float, and a long number is rounded. If the stored value would be read as the
cell's value, the program has not changed the cell, and the stored form is kept.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from datetime import datetime, time
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID

import pyarrow as pa

from . import frame_types
from .core.bulk import Respell
from .core.exact_json import ExactFloat
from .core.models import MISMATCH, loader

_FLOAT_FORMATS = {pa.float16(): "e", pa.float32(): "f"}


def _scalar(read: Callable[[Any], Any], new: Any, stored: Any) -> Any:
    try:
        return stored if read(new) == read(stored) else new
    except (*MISMATCH, struct.error):
        return new


def _rounded(format: str, number: Any) -> bytes:
    return struct.pack(format, loader(float)(number))


def _untyped(new: Any, stored: Any) -> Any:
    if type(new) is dict:
        return _fields({}, new, stored)
    if type(new) is list:
        return _elements(_untyped, new, stored)
    if type(new) is float and type(stored) in (int, ExactFloat):
        return _scalar(float, new, stored)
    return new


def _elements(inner: Respell, new: Any, stored: Any) -> Any:
    if not (type(new) is type(stored) is list):
        return new
    return [*map(inner, new, stored), *new[len(stored) :]]


def _entries(inner: Respell, new: Any, stored: Any) -> Any:
    if not (type(new) is type(stored) is dict):
        return new
    return {name: inner(it, stored[name]) if name in stored else it for name, it in new.items()}


def _fields(inner: dict[str, Respell], new: Any, stored: Any) -> Any:
    """Respells an object whose fields have come from columns, or from a struct."""
    if not (type(new) is type(stored) is dict):
        return new
    kept = {
        name: inner.get(name, _untyped)(new[name], it) for name, it in stored.items() if name in new
    }
    return kept | {name: it for name, it in new.items() if it is not None and name not in stored}


def for_type(type: pa.DataType) -> Respell:
    if pa.types.is_struct(type):
        return partial(_fields, {it.name: for_type(it.type) for it in type})
    if pa.types.is_map(type):
        return partial(_entries, for_type(type.item_type))
    if frame_types.is_sequence(type):
        return partial(_elements, for_type(type.value_type))
    if frame_types.is_encoded(type):
        return for_type(type.value_type)
    if (kind := frame_types.python_type(type)) in (Decimal, datetime, time, UUID):
        return partial(_scalar, loader(kind))
    if kind is float and type in _FLOAT_FORMATS:
        return partial(_scalar, partial(_rounded, _FLOAT_FORMATS[type]))
    return _untyped


def is_needed(column: pa.ChunkedArray) -> bool:
    """Whether two different stored values could have become the same cell of this column."""
    return bool(column.null_count) or frame_types.python_type(column.type) not in (bool, int, str)
