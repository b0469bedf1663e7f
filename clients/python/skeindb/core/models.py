"""Conversion between JSON and typed values, such as dataclasses and pydantic models.

A type annotation is compiled into a loader, which validates decoded JSON and builds the value.
Pydantic models are recognised by their methods, so pydantic is never imported for other types.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from ..errors import Decode, Invalid

Loader = Callable[[Any], Any]

_MISMATCH = (ValueError, TypeError, ArithmeticError)


class Opaque:
    """The base of this package's dataclasses that have no JSON form."""


def _is_pydantic(model: object) -> bool:
    return hasattr(model, "model_validate_json")


def _jsonable(value: Any) -> Any:
    if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0):
        raise ValueError(f"{value} is not a whole number of microseconds")
    if isinstance(value, datetime):
        # With one time zone and a fixed width, an index sorts the text chronologically.
        if value.utcoffset() is not None:
            value = value.astimezone(timezone.utc)
        return value.isoformat(timespec="microseconds").replace("+00:00", "Z")
    if isinstance(value, date | UUID | Decimal):
        return str(value)
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, Enum):
        return value.value
    if _is_pydantic(type(value)):
        dump = partial(value.model_dump, by_alias=True, round_trip=True)
        return _corrected(dump(mode="json"), dump())
    if is_dataclass(value) and not isinstance(value, type | Opaque):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    raise TypeError(f"the type {type(value).__name__} is not supported")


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
            return _jsonable(native)
        raise ValueError("pydantic would store a secret as asterisks; add a field serialiser")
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


to_json = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_jsonable
).encode


def _expect(value: Any, *types: type) -> Any:
    if type(value) not in types:
        raise TypeError(f"expected {types[0].__name__}, but got {type(value).__name__}")
    return value


def _datetime(stored: Any) -> datetime:
    if re.search(r"[.,][0-9]{6}0*[1-9]", _expect(stored, str)):
        raise ValueError(f"{stored} is not a whole number of microseconds")
    return datetime.fromisoformat(stored.replace("Z", "+00:00"))


_SCALARS: dict[Any, Loader] = {
    Any: lambda it: it,
    float: lambda it: float(_expect(it, float, int)),
    datetime: _datetime,
    date: lambda it: date.fromisoformat(_expect(it, str)),
    timedelta: lambda it: timedelta(seconds=_expect(it, float, int)),
    UUID: lambda it: UUID(_expect(it, str)),
    Decimal: lambda it: Decimal(str(_expect(it, str, int, float))),
}


def _first_match(loaders: list[Loader], value: Any) -> Any:
    reasons = []
    for load in loaders:
        try:
            return load(value)
        except _MISMATCH as why:
            reasons.append(str(why))
    raise ValueError("; or ".join(reasons))


def _literal(choices: tuple[Any, ...], value: Any) -> Any:
    for choice in choices:
        if to_json(choice) == to_json(value):
            return choice
    raise ValueError(f"expected one of {choices}")


def _dataclass(model: Any, known: dict[Any, Loader]) -> Loader:
    def load(stored: Any) -> Any:
        found = {}
        for name, value in _expect(stored, dict).items():
            try:
                if name in loaders:
                    found[name] = loaders[name](value)
            except _MISMATCH as why:
                raise ValueError(f"{name}: {why}") from None
        instance = model(**{name: it for name, it in found.items() if name not in assigned})
        for name in assigned & found.keys():
            object.__setattr__(instance, name, found[name])
        return instance

    # Register the loader first, because a field may refer to its own class.
    known[model] = load
    hints = get_type_hints(model)
    loaders = {field.name: _compile(hints[field.name], known) for field in fields(model)}
    assigned = {field.name for field in fields(model) if not field.init}
    return load


def _compile(model: Any, known: dict[Any, Loader]) -> Loader:
    if model in known:
        return known[model]
    if model in (NoneType, bool, int, str, list, dict):
        return lambda it: _expect(it, model)
    if _is_pydantic(model):
        return lambda it: model.model_validate_json(to_json(it))
    if hasattr(model, "__supertype__"):
        return _compile(model.__supertype__, known)
    origin, arguments = get_origin(model), get_args(model)
    if origin is Literal:
        return partial(_literal, arguments)
    inner = [_compile(it, known) for it in arguments if it is not ...]
    if origin in (Union, UnionType):
        return partial(_first_match, inner)
    if inner and (origin is list or origin is tuple and ... in arguments):
        return lambda it: origin(map(inner[0], _expect(it, list)))
    if origin is tuple:
        return lambda it: tuple(load(x) for load, x in zip(inner, _expect(it, list), strict=True))
    if origin is dict and arguments[:1] == (str,):
        return lambda it: {name: inner[1](x) for name, x in _expect(it, dict).items()}
    if origin is None and isinstance(model, type):
        if issubclass(model, Enum):
            return model
        if not issubclass(model, Opaque) and is_dataclass(model):
            return _dataclass(model, known)
    raise TypeError(f"{model!r} is not a supported type")


@lru_cache(maxsize=1024)
def _loader(model: Any) -> Loader:
    return (lambda it: _expect(it, bytes)) if model is bytes else _compile(model, dict(_SCALARS))


def _name(model: Any) -> str:
    return str(model if get_origin(model) else getattr(model, "__name__", model))


def check_model(model: Any) -> None:
    try:
        _loader(model)
    except (TypeError, NameError) as why:
        raise Invalid("model", str(why)) from None


def load(model: Any, key: str, stored: Any) -> Any:
    """Converts a stored value to the model, if there is one."""
    try:
        return stored if model is None else _loader(model)(stored)
    except _MISMATCH as why:
        raise Decode(f"row {key!r} is not a valid {_name(model)}: {why}") from why


def _has_equality(value: Any) -> bool:
    """Whether `==` compares by value and returns a Boolean, which it does not for NumPy arrays."""
    compare: Any = type(value).__eq__
    if compare is object.__eq__:
        return isinstance(value, Enum)
    return compare(value, value) is True


def _comparable(value: Any, is_field: bool = False) -> Any:
    inner = partial(_comparable, is_field=is_field)
    if _is_pydantic(type(value)):
        # The dump omits excluded and subclass fields, but covers custom types that lack `==`.
        declared = [getattr(value, name) for name in type(value).model_fields]
        dump = None if is_field else _comparable(value.model_dump(round_trip=True))
        return type(value), dump, _comparable(declared, is_field=True)
    if is_dataclass(value):
        return type(value), inner([getattr(value, it.name) for it in fields(value)])
    if isinstance(value, dict):
        return {inner(name): inner(it) for name, it in value.items()}
    if isinstance(value, list | tuple | deque):
        return tuple(map(inner, value))
    if isinstance(value, set | frozenset):
        return frozenset(map(inner, value))
    if is_field and not _has_equality(value):
        return type(value)
    # In the hour that repeats when daylight saving ends, `==` is always false across time zones.
    return (datetime, _jsonable(value)) if isinstance(value, datetime) else value


def check_round_trip(model: Any, value: object, stored: Any) -> None:
    """Rejects a value unless its stored form would be read back as an equal value."""
    try:
        loaded = _loader(model)(stored)
    except _MISMATCH as why:
        raise Invalid("value", f"it is not a valid {_name(model)}: {why}") from why
    if _comparable(loaded) != _comparable(value):
        raise Invalid(
            "value",
            f"this {type(value).__name__} would change if it were stored and read back as "
            f"{_name(model)}; check its type, and for fields that JSON does not preserve",
        )
