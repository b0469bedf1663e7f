"""Encodes a typed value by a three-way merge, so that only the program's changes are written.

`stored` is the JSON that was read, `base` is what the model writes for it, and `new` is what the
model writes for the program's value. Where `new` equals `base`, the stored form is kept. So are the
members of `stored` that `base` lacks, which are the fields that the model does not declare.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Hashable, Sequence
from dataclasses import is_dataclass
from decimal import Decimal
from typing import Any

from .exact_json import NUMBERS, ExactFloat, encoder, from_json
from .jsonable import is_pydantic, jsonable, to_json
from .models import MISMATCH, loader
from .origins import SEQUENCES, content, declared_type, members, origin_of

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
    return from_json(to_json(value))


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
    in_pydantic = is_pydantic(type(value))
    base = stored if _is_own_base(value, new, stored) else _reloaded(model, stored)
    if base is not _ABSENT and not _is_same(base, stored):
        merged = _merged_parts(value, new, base, stored, in_pydantic)
        if _reloaded(model, merged) == new:
            return merged
    merged = _merged_parts(value, new, _ABSENT, _ABSENT, in_pydantic)
    if type(stored) is type(base) is type(merged) is dict:
        # A validator reads a member that the model does not write, such as a field's old name.
        for name in [it for it in stored if it not in base and it not in merged]:
            if _reloaded(model, more := {**merged, name: stored[name]}) == new:
                merged = more
    return merged


def _merged(value: Any, new: Any, base: Any, stored: Any, in_pydantic: bool) -> Any:
    if (origin := origin_of(value)) is not None:
        return _merged_with_origin(value, new, declared_type(value), origin)
    # An instance that the program has built replaces the old one. The dataclasses that pydantic
    # loads have no origin, so they cannot be told from those.
    if is_pydantic(type(value)) or is_dataclass(value) and not in_pydantic:
        if not _is_same(new, base):
            base = stored = _ABSENT
    return _merged_parts(value, new, base, stored, in_pydantic or is_pydantic(type(value)))


def _merged_parts(value: Any, new: Any, base: Any, stored: Any, in_pydantic: bool) -> Any:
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
            merged[name] = _merged(parts.get(name), it, *old, in_pydantic)
        return merged
    if type(new) is list and isinstance(value, SEQUENCES) and len(value) == len(new):
        return [
            _merged(part, it, old[0], old[1], in_pydantic)
            for part, it, old in zip(value, new, _old_elements(new, base, stored), strict=True)
        ]
    if _is_same(new, base):
        return stored
    if isinstance(value, Decimal) and type(stored) in NUMBERS and type(base) is type(new) is str:
        if not value.is_finite():
            raise ValueError(f"{value} cannot replace a number")
        return _NumberText(new) if new == str(value) else new
    return new


def counterparts(new: Sequence[Hashable], old: Sequence[Hashable]) -> list[int | None]:
    """For each element, the position of an equal old one, or else of the next one that is left."""
    positions: defaultdict[Hashable, deque[int]] = defaultdict(deque)
    for position, it in enumerate(old):
        positions[it].append(position)
    found = [equal.popleft() if (equal := positions.get(it)) else None for it in new]
    left = sorted(position for equal in positions.values() for position in equal)
    if len(left) != found.count(None):
        return found
    rest = iter(left)
    return [next(rest) if it is None else it for it in found]


def _old_elements(new: list[Any], base: Any, stored: Any) -> list[tuple[Any, Any]]:
    """The base and the stored form of each element."""
    nothing = _ABSENT, _ABSENT
    if not (type(base) is type(stored) is list) or len(base) != len(stored):
        return [nothing] * len(new)
    if stored and all(type(it) in NUMBERS for it in stored) and type(base[0]) is str:
        # An additional decimal takes the form of its neighbours.
        nothing = base[0], stored[0]
    found = counterparts([*map(repr, new)], [*map(repr, base)])
    return [nothing if it is None else (base[it], stored[it]) for it in found]


def _convert(value: Any) -> Any:
    converted = jsonable(value)
    if origin_of(value) is None and not is_pydantic(type(value)):
        return converted
    return _with_numbers(_merged(value, _plain(converted), _ABSENT, _ABSENT, False))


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
