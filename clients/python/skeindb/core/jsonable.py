"""The types that a value may contain besides JSON's own, and the JSON that each one becomes.

Pydantic models are recognised by their methods, so pydantic is never imported for other types.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import partial
from math import isfinite
from typing import Any
from uuid import UUID

from .exact_json import ExactFloat, encoder, parse_float

_ACCEPTED = (
    "None, bool, int, float, str, list, tuple, dict, datetime, date, time, timedelta, Decimal, "
    "UUID, Enum, dataclasses and pydantic models"
)


class Opaque:
    """The base of this package's dataclasses that have no JSON form."""


def is_pydantic(model: object) -> bool:
    return hasattr(model, "model_validate_json")


def _check_microseconds(value: object, finer: str) -> None:
    """The subclasses in pandas have nanoseconds."""
    if getattr(value, finer, 0):
        raise ValueError(f"{value} is not a whole number of microseconds")


def time_text(value: datetime) -> str:
    """With one time zone and a fixed width, an index sorts the text chronologically."""
    _check_microseconds(value, "nanosecond")
    if value.utcoffset() is not None:
        value = value.astimezone(timezone.utc)
    if not 1 <= value.year <= 9999:
        raise ValueError(f"the year {value.year} does not have four digits")
    return value.isoformat(timespec="microseconds").replace("+00:00", "Z")


def _seconds(value: timedelta) -> float:
    _check_microseconds(value, "nanoseconds")
    micros = (value.days * 86_400 + value.seconds) * 1_000_000 + value.microseconds
    whole, fraction = divmod(abs(micros), 1_000_000)
    return parse_float(f"{'-' if micros < 0 else ''}{whole}.{fraction:06}")


def jsonable(value: Any) -> Any:
    """Converts the outermost level of a value. Raises `TypeError` for any unlisted type."""
    if isinstance(value, datetime):
        return time_text(value)
    # A subclass's own `__str__` may format the value for display.
    if isinstance(value, date):
        return date.isoformat(value)
    if isinstance(value, UUID):
        return UUID.__str__(value)
    if isinstance(value, Decimal):
        return Decimal.__str__(value)
    if isinstance(value, timedelta):
        return _seconds(value)
    if isinstance(value, time):
        if value.tzinfo is not None:
            raise ValueError(f"{value} has a time zone but no date; use a datetime")
        return value.isoformat(timespec="microseconds")
    if isinstance(value, Enum):
        return value.value
    if is_pydantic(type(value)):
        dump = partial(value.model_dump, by_alias=True, round_trip=True)
        return _corrected(dump(mode="json"), dump())
    if is_dataclass(value) and not isinstance(value, (type, Opaque)):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    raise TypeError(f"the type {type(value).__name__} is not supported; use {_ACCEPTED}")


to_json = encoder(jsonable)


def _pydantic_text(native: Any) -> str | None:
    """Pydantic's default JSON for the values that need correction."""
    if isinstance(native, datetime):
        return native.isoformat().replace("+00:00", "Z")
    return "*" * 10 if hasattr(native, "get_secret_value") else None


def _leaves(native: Any) -> Iterator[Any]:
    if isinstance(native, tuple | set | frozenset):
        for it in native:
            yield from _leaves(it)
    else:
        yield native


def _corrected_set(dumped: list[Any], native: Any) -> list[Any]:
    """Matches the elements by text, and sorts them, because a set's order varies."""
    by_text = {_pydantic_text(it): it for it in _leaves(native)}

    def correct(it: Any) -> Any:
        if isinstance(it, list):
            return [correct(inner) for inner in it]
        return _corrected(it, by_text.get(it)) if isinstance(it, str) else it

    elements = correct(dumped)
    try:
        return sorted(elements)
    except TypeError:
        return sorted(elements, key=to_json)


def _corrected(dumped: Any, native: Any) -> Any:
    """Corrects pydantic's JSON, which masks secrets, and whose datetimes do not sort in order."""
    if isinstance(dumped, str) and dumped == _pydantic_text(native):
        if isinstance(native, datetime):
            return time_text(native)
        raise ValueError("pydantic would store a secret as asterisks; add a field serialiser")
    if isinstance(native, float):
        # An infinity has become null, and a long number has been rounded.
        is_lost = dumped is None and not isfinite(native)
        return native if is_lost or type(native) is ExactFloat and dumped == native else dumped
    if isinstance(dumped, dict) and isinstance(native, dict):
        # Keys of other types have become strings, so they are matched by position.
        keys = native if len(native) == len(dumped) else dumped
        return {
            _corrected(name, key): _corrected(it, native.get(name if name in native else key))
            for (name, it), key in zip(dumped.items(), keys, strict=True)
        }
    if isinstance(dumped, list):
        if isinstance(native, set | frozenset):
            return _corrected_set(dumped, native)
        if isinstance(native, list | tuple | deque) and len(dumped) == len(native):
            return [_corrected(*pair) for pair in zip(dumped, native, strict=True)]
    return dumped
