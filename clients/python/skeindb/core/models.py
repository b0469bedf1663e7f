"""Conversion from JSON to typed values, such as dataclasses and pydantic models.

A type annotation is compiled into a loader, which validates decoded JSON and builds the value.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from ..errors import Decode, Invalid
from . import origins
from .exact_json import ExactFloat, has_exact_float, is_rounded, parse_float
from .jsonable import Opaque, is_pydantic, time_text, to_json

Loader = Callable[[Any], Any]

MISMATCH = (ValueError, TypeError, ArithmeticError, RecursionError)
"""The exceptions of a loader or an encoder for a value that does not fit."""

_NUMBERS = float, int, ExactFloat
_NANOSECONDS = re.compile(r"[.,][0-9]{6}0*[1-9]")


def _expect(value: Any, *types: type) -> Any:
    if type(value) not in types:
        raise TypeError(f"expected {types[0].__name__}, but got {type(value).__name__}")
    return value


def _iso_text(stored: Any) -> str:
    if _NANOSECONDS.search(_expect(stored, str)):
        raise ValueError(f"{stored} is not a whole number of microseconds")
    return str.replace(stored, "Z", "+00:00")


def _float(stored: Any) -> Any:
    return stored if type(stored) is float else parse_float(str(_expect(stored, *_NUMBERS)))


def _timedelta(stored: Any) -> timedelta:
    seconds = Decimal(str(_expect(stored, *_NUMBERS)))
    return timedelta(microseconds=round(seconds.scaleb(6)))


_SCALARS: dict[Any, Loader] = {
    Any: lambda it: it,
    float: _float,
    datetime: lambda it: datetime.fromisoformat(_iso_text(it)),
    date: lambda it: date.fromisoformat(_expect(it, str)),
    time: lambda it: time.fromisoformat(_iso_text(it)),
    timedelta: _timedelta,
    UUID: lambda it: UUID(_expect(it, str)),
    Decimal: lambda it: Decimal(str(_expect(it, str, int, float, ExactFloat))),
}


def _first_match(loaders: list[Loader], value: Any) -> Any:
    reasons = []
    for load in loaders:
        try:
            return load(value)
        except MISMATCH as why:
            reasons.append(str(why))
    raise ValueError("; or ".join(reasons))


def _literal(choices: tuple[Any, ...], value: Any) -> Any:
    for choice in choices:
        if to_json(choice) == to_json(value):
            return choice
    raise ValueError(f"expected one of {choices}")


def _dataclass(model: Any, known: dict[Any, Loader], remembers: bool) -> Loader:
    def load(stored: Any) -> Any:
        found, is_verbatim = {}, True
        for name, value in _expect(stored, dict).items():
            if name not in loaders:
                is_verbatim = False
                continue
            try:
                found[name] = it = loaders[name](value)
            except MISMATCH as why:
                raise ValueError(f"{name}: {why}") from None
            if remembers and it is not value:
                is_verbatim = is_verbatim and origins.is_verbatim(it, value)
        if len(found) < len(loaders):
            is_verbatim = is_verbatim and optional <= found.keys()
        build = origins.carrier(model, stored) if remembers and not is_verbatim else model
        if not assigned:
            return build(**found)
        instance = build(**{name: it for name, it in found.items() if name not in assigned})
        for name in assigned & found.keys():
            object.__setattr__(instance, name, found[name])
        return instance

    # Register the loader first, because a field may refer to its own class.
    known[model] = load
    hints = get_type_hints(model)
    loaders = {field.name: _compile(hints[field.name], known, remembers) for field in fields(model)}
    assigned = {field.name for field in fields(model) if not field.init}
    optional = {field.name for field in fields(model) if field.default is None}
    return load


def _with_decimal_texts(value: Any, stored: Any, spelled: bool) -> Any:
    """Quotes each long number that has been loaded as a `Decimal`; with `spelled`, also `19.90`."""
    value, inner = origins.content(value), partial(_with_decimal_texts, spelled=spelled)
    if type(stored) is dict:
        parts = origins.members(value, stored)
        return {name: inner(parts.get(name), it) for name, it in stored.items()}
    if type(stored) is list and isinstance(value, set | frozenset):
        return [inner(next(iter(value), None), it) for it in stored]
    if type(stored) is list and isinstance(value, origins.SEQUENCES) and len(value) == len(stored):
        return [*map(inner, value, stored)]
    is_decimal = type(stored) is ExactFloat and isinstance(value, Decimal)
    return str(stored) if is_decimal and (spelled or is_rounded(stored)) else stored


def _with_exact_decimals(instance: Any, stored: Any, spelled: bool) -> Any:
    """Pydantic's parser rounds a number to a float, but reads the text of a decimal exactly."""
    if (quoted := _with_decimal_texts(instance, stored, spelled)) != stored:
        instance = instance.model_validate_json(to_json(quoted))
        if _with_decimal_texts(instance, stored, spelled) != quoted:
            raise ValueError("a union of Decimal and str would round a long number; use Decimal")
    return instance


def _pydantic(model: Any, remembers: bool, stored: Any) -> Any:
    instance = model.model_validate_json(to_json(stored))
    if has_exact_float(stored):
        try:
            instance = _with_exact_decimals(instance, stored, spelled=True)
        except MISMATCH:
            instance = _with_exact_decimals(instance, stored, spelled=False)
    if remembers:
        origins.attach(instance, stored)
    return instance


def _sequence(kind: Any, load: Loader, remembers: bool, stored: Any) -> Any:
    loaded = [*map(load, _expect(stored, list))]
    if remembers and dict in map(type, stored):
        loaded = origins.distinguished(loaded, stored)
    return loaded if kind is list else kind(loaded)


def _compile(model: Any, known: dict[Any, Loader], remembers: bool) -> Loader:
    if model in known:
        return known[model]
    if model in (NoneType, bool, int, str, list, dict):
        return lambda it: _expect(it, model)
    if is_pydantic(model):
        return partial(_pydantic, model, remembers)
    if hasattr(model, "__supertype__"):
        return _compile(model.__supertype__, known, remembers)
    origin, arguments = get_origin(model), get_args(model)
    if origin is Literal:
        return partial(_literal, arguments)
    inner = [_compile(it, known, remembers) for it in arguments if it is not ...]
    if origin in (Union, UnionType):
        return partial(_first_match, inner)
    if inner and (origin is list or origin is tuple and ... in arguments):
        return partial(_sequence, origin, inner[0], remembers)
    if origin is tuple:
        return lambda it: tuple(load(x) for load, x in zip(inner, _expect(it, list), strict=True))
    if origin is dict and arguments[:1] == (str,):
        return lambda it: {name: inner[1](x) for name, x in _expect(it, dict).items()}
    if origin is None and isinstance(model, type):
        if issubclass(model, Enum):
            return model
        if not issubclass(model, Opaque) and is_dataclass(model):
            return _dataclass(model, known, remembers)
    raise TypeError(f"{model!r} is not a supported type")


@lru_cache(maxsize=1024)
def loader(model: Any, remembers: bool = False) -> Loader:
    """With `remembers`, instances keep the JSON that they came from; see `origins`."""
    if model is bytes:
        return lambda it: _expect(it, bytes)
    return _compile(model, dict(_SCALARS), remembers)


def _name(model: Any) -> str:
    return str(model if get_origin(model) else getattr(model, "__name__", model))


def check_model(model: Any) -> None:
    try:
        loader(model)
    except (TypeError, NameError) as why:
        raise Invalid("model", str(why)) from None


def load(model: Any, key: str, stored: Any, remembers: bool = True) -> Any:
    """Converts a stored value to the model, if there is one."""
    try:
        return stored if model is None else loader(model, remembers)(stored)
    except MISMATCH as why:
        raise Decode(f"row {key!r} is not a valid {_name(model)}: {why}") from why


def _has_equality(value: Any) -> bool:
    """Whether `==` compares by value and returns a Boolean, which it does not for NumPy arrays."""
    compare: Any = type(value).__eq__
    if compare is object.__eq__:
        return isinstance(value, Enum)
    return compare(value, value) is True


def _comparable(value: Any, is_field: bool = False) -> Any:
    inner = partial(_comparable, is_field=is_field)
    if is_pydantic(type(value)):
        # The dump omits excluded and subclass fields, but covers custom types that lack `==`.
        declared = [getattr(value, name) for name in type(value).model_fields]
        dump = None if is_field else _comparable(value.model_dump(round_trip=True))
        return type(value), dump, _comparable(declared, is_field=True)
    if is_dataclass(value):
        return origins.declared_type(value), inner(
            [getattr(value, it.name) for it in fields(value)]
        )
    if isinstance(value, dict):
        return {inner(name): inner(it) for name, it in value.items()}
    if isinstance(value, list | tuple | deque):
        return tuple(map(inner, value))
    if isinstance(value, set | frozenset):
        return frozenset(map(inner, value))
    if is_field and not _has_equality(value):
        return type(value)
    # In the hour that repeats when daylight saving ends, `==` is always false across time zones.
    return (datetime, time_text(value)) if isinstance(value, datetime) else value


def check_round_trip(model: Any, value: object, stored: Any) -> None:
    """Rejects a value unless its stored form would be read back as an equal value."""
    try:
        loaded = loader(model)(stored)
    except MISMATCH as why:
        raise Invalid("value", f"it is not a valid {_name(model)}: {why}") from why
    if _comparable(loaded) != _comparable(value):
        raise Invalid(
            "value",
            f"this {type(value).__name__} would change if it were stored and read back as "
            f"{_name(model)}; check its type, and for fields that JSON does not preserve",
        )
