"""Evaluates and combines partial updates as the server does, for a transaction's own reads."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

from ..errors import ChangeRefused, Invalid, Refused
from .batch import Op
from .exact_json import NUMBERS
from .values import JSON, Blob, Large, decode, encode, key_text

_INT64 = range(-(1 << 63), 1 << 63)


def _refused(change: Op, why: str) -> ChangeRefused:
    detail = f"The row {key_text(change.key)!r} cannot be changed: {why}."
    return ChangeRefused(409, "change-refused", detail, "")


def _merged(value: Any, patch: Any) -> Any:
    """Applies a merge patch (RFC 7396)."""
    if not isinstance(patch, dict):
        return patch
    fields = dict(value) if isinstance(value, dict) else {}
    for name, it in patch.items():
        if it is None:
            fields.pop(name, None)
        else:
            fields[name] = _merged(fields.get(name), it)
    return fields


def _added(change: Op, value: Any, path: list[str]) -> Any:
    """Adds to the number at the end of `path`. Only the last field may be missing."""
    assert change.numbers
    if path:
        name, *rest = path
        if isinstance(value, dict) and (name in value or not rest):
            value[name] = _added(change, value.get(name, 0), rest)
        elif isinstance(value, list) and name in map(str, range(len(value))):
            value[int(name)] = _added(change, value[int(name)], rest)
        else:
            raise _refused(change, f"it has no field {change.at}")
        return value
    number = Decimal(repr(value)) if type(value) in NUMBERS else None
    if number is None or not _INT64[0] <= number <= _INT64[-1] or number != int(number):
        raise _refused(change, "the value is not a 64-bit integer")
    total = int(number) + change.numbers["by"]
    if not change.numbers.get("min", _INT64[0]) <= total <= change.numbers.get("max", _INT64[-1]):
        raise _refused(change, f"the sum {total} is out of bounds")
    return total


def applied(change: Op, raw: Blob | Large | None) -> Blob:
    """The value after an `add` or a merge patch. Raises the error that the server would return."""
    if change.kind == "patch":
        why = (
            "only the server applies a JSON Patch, so a transaction cannot read its result or mix "
            "it with other writes of the row; use get and put, or a merge patch"
        )
        raise Invalid("patch", why)
    needs_object = change.kind == "merge" or change.at
    if raw is None and needs_object and not change.create:
        detail = f"The row {key_text(change.key)!r} does not exist. Pass create=True to create it."
        raise Refused(404, "row-not-found", detail, "")
    if isinstance(raw, Large) or raw and raw.content_type != JSON:
        raise _refused(change, "its value is not JSON")
    value = decode(raw, spelled=True) if raw else {} if needs_object else 0
    if change.raw:
        return encode(_merged(value, decode(change.raw, spelled=True)))
    path = [it.replace("~1", "/").replace("~0", "~") for it in change.at.split("/")[1:]]
    return encode(_added(change, value, path))


def _composed(first: dict[str, Any], second: dict[str, Any]) -> dict[str, Any] | None:
    """One merge patch for two. No merge patch can replace a field with a given object."""
    both = dict(first)
    for name, it in second.items():
        if isinstance(it, dict) and name in first:
            it = _composed(first[name], it) if isinstance(first[name], dict) else None
            if it is None:
                return None
        both[name] = it
    return both


def combined(first: Op, second: Op) -> Op | None:
    """One update with the effect and the preconditions of two, or `None` if there is none."""
    if (first.kind, first.at) != (second.kind, second.at):
        return None
    if first.raw and second.raw:
        patches = decode(first.raw, spelled=True), decode(second.raw, spelled=True)
        both = patches[0] + patches[1] if first.kind == "patch" else _composed(*patches)
        return None if both is None else first._replace(raw=encode(both))
    assert first.numbers and second.numbers
    # The first sum is within its bounds exactly if the final sum is within the shifted bounds.
    numbers = {name: it + second.numbers["by"] for name, it in first.numbers.items()}
    for name, tighter in ("min", max), ("max", min):
        if bounds := [it[name] for it in (numbers, second.numbers) if name in it]:
            numbers[name] = tighter(bounds)
    is_possible = numbers.get("min", _INT64[0]) <= numbers.get("max", _INT64[-1])
    if is_possible and all(it in _INT64 for it in numbers.values()):
        return first._replace(numbers=numbers)
    return None
