"""Encodes a typed value by a three-way merge, so that only the program's changes are written.

`stored` is the JSON that was read, `base` is what the model writes for it, and `new` is what the
model writes for the program's value. Where `new` equals `base`, the stored form is kept. So are the
members of `stored` that `base` lacks, which are the fields that the model does not declare.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from decimal import Decimal
from functools import partial
from typing import Any

from .exact_json import NUMBERS, ExactFloat, encoder, from_json, is_rounded
from .jsonable import is_pydantic, jsonable, to_json
from .models import MISMATCH, loader
from .origins import (
    SEQUENCES,
    NestedOrigin,
    content,
    declared_type,
    instances,
    is_instance,
    members,
    origin_of,
)
from .pairing import Path, counterparts

_ABSENT: Any = object()


class _NumberText(str):
    """The text of a `Decimal` that replaces a stored number, and so becomes a number at the end."""


def _with_numbers(merged: Any) -> Any:
    if type(merged) is dict:
        return {name: _with_numbers(it) for name, it in merged.items()}
    if type(merged) is list:
        return [_with_numbers(it) for it in merged]
    return ExactFloat(str(merged)) if type(merged) is _NumberText else merged


def _plain(value: Any) -> Any:
    return from_json(to_json(value), spelled=True)


def _is_same(one: Any, other: Any) -> bool:
    """Unlike `==`, this tells 1 from 1.0 and from true."""
    return bool(one == other) and repr(one) == repr(other)


def _reloaded(model: Any, stored: Any) -> Any:
    """What the model writes for this JSON, which is copied because validators may modify it."""
    try:
        return _plain(loader(model)(_plain(stored)))
    except MISMATCH:
        return _ABSENT


def _is_own_base(value: Any, new: Any, stored: Any) -> bool:
    """Whether all that differs from `stored` is in fields whose type has only one JSON form."""
    if not (type(new) is type(stored) is dict and new.keys() == stored.keys()):
        return False
    parts = members(content(value), new)
    return all(
        _is_same(it, stored[name])
        or type(parts.get(name)) is type(stored[name])
        and type(it) in (str, int, bool)
        for name, it in new.items()
    )


def _merged_with_origin(value: Any, new: Any, model: Any, stored: Any) -> Any:
    base = stored if _is_own_base(value, new, stored) else _reloaded(model, stored)
    if base is not _ABSENT and not _is_same(base, stored):
        merged = _merged_parts(value, new, base, stored)
        if _reloaded(model, merged) == new:
            return merged
    merged = _merged_parts(value, new, _ABSENT, _ABSENT)
    if type(stored) is type(base) is type(merged) is dict:
        # A validator reads a member that the model does not write, such as a field's old name.
        for name in [it for it in stored if it not in base and it not in merged]:
            if _reloaded(model, more := {**merged, name: stored[name]}) == new:
                merged = more
    return merged


def _merged(value: Any, new: Any, base: Any, stored: Any) -> Any:
    if type(origin := origin_of(value)) is NestedOrigin:
        return _merged_parts(value, new, *origin)
    if origin is not None:
        return _merged_with_origin(value, new, declared_type(value), origin)
    # An instance that the program has built replaces the old one.
    if is_instance(value) and not _is_same(new, base):
        base = stored = _ABSENT
    return _merged_parts(value, new, base, stored)


def _merged_parts(value: Any, new: Any, base: Any, stored: Any) -> Any:
    value = content(value)
    if type(new) is dict:
        if not (type(base) is type(stored) is dict):
            base = stored = {}
        parts = members(value, new)
        merged = {name: it for name, it in stored.items() if name in new or name not in base}
        for name, it in new.items():
            if name in stored:
                old = base.get(name, _ABSENT), stored[name]
            elif it is None and base.get(name, _ABSENT) is None:
                continue
            else:
                old = _ABSENT, _ABSENT
            merged[name] = _merged(parts.get(name), it, *old)
        return merged
    if type(new) is list and isinstance(value, SEQUENCES) and len(value) == len(new):
        olds = _old_elements(value, new, base, stored)
        return [_merged(part, it, *old) for part, it, old in zip(value, new, olds, strict=True)]
    if _is_same(new, base):
        return stored
    if isinstance(value, Decimal) and type(stored) in NUMBERS and type(base) is type(new) is str:
        if not value.is_finite():
            raise ValueError(f"{value} cannot replace a number")
        return _NumberText(new) if new == str(value) else new
    return new


def _shown(value: Any) -> Hashable:
    if type(value) is dict:
        return frozenset((name, repr(it)) for name, it in value.items())
    return repr(value)


def _hidden(base: Any, stored: Any, carried: set[Path], path: Path = ()) -> tuple[Hashable, ...]:
    """The fields and digits that the model lacks, except where instances carry their own."""
    if path in carried:
        return ()
    parts: list[tuple[Hashable, Hashable]]
    if type(base) is type(stored) is dict:
        parts = [
            (name, _hidden(base[name], it, carried, (*path, name)) if name in base else repr(it))
            for name, it in sorted(stored.items())
        ]
    elif type(base) is type(stored) is list:
        parts = [*enumerate(map(partial(_hidden, carried=carried, path=path), base, stored))]
    else:
        is_lost = type(base) is float and type(stored) in NUMBERS and is_rounded(stored)
        return (repr(stored),) if is_lost else ()
    return tuple(it for it in parts if it[1])


def _counterparts(value: Any, new: list[Any], base: list[Any], stored: list[Any]) -> Sequence[Any]:
    carried = {path for it, _, path in instances(value, new) if origin_of(it) is not None}
    shown, old = [*map(_shown, new)], [*map(_shown, base)]
    if () in carried or all(map(is_instance, value)) and set(shown).isdisjoint(old):
        # An instance has its own origin, or can only succeed an equal one in its place.
        return [it if it < len(base) else None for it in range(len(new))]
    hidden = [_hidden(*it, carried) for it in zip(base, stored, strict=True)]
    if not any(type(it) in (dict, list) for it in base):
        # A rounded number identifies its digits, unless another one is rounded alike.
        forms = Counter(it for it, _ in {*zip(old, hidden, strict=True)})
        hidden = [digits if 1 < forms[it] else () for it, digits in zip(old, hidden, strict=True)]
    return counterparts(shown, old, hidden)


def _old_elements(value: Any, new: list[Any], base: Any, stored: Any) -> list[tuple[Any, Any]]:
    """The base and the stored form of each element."""
    nothing = _ABSENT, _ABSENT
    if not (type(base) is type(stored) is list) or len(base) != len(stored):
        return [nothing] * len(new)
    if stored and all(type(it) in NUMBERS for it in stored) and type(base[0]) is str:
        # An additional decimal takes the form of its neighbours.
        nothing = base[0], stored[0]
    found = _counterparts(value, new, base, stored)
    return [nothing if it is None else (base[it], stored[it]) for it in found]


def _convert(value: Any) -> Any:
    converted = jsonable(value)
    if origin_of(value) is None and not is_pydantic(type(value)):
        return converted
    return _with_numbers(_merged(value, _plain(converted), _ABSENT, _ABSENT))


stored_json = encoder(_convert)
"""Encodes a value, with everything that its instances of models have kept of their origins."""


def replacement_json(value: Any, model: Any, stored: Any) -> str:
    """Encodes the new value of a row that was read as `stored`, even if it was built anew."""
    try:
        is_successor = origin_of(value) is None and (
            type(loader(model)(_plain(stored))) is declared_type(value)
        )
    except MISMATCH:
        is_successor = False
    if not is_successor:
        return stored_json(value)
    return to_json(_with_numbers(_merged_with_origin(value, _plain(value), model, stored)))
