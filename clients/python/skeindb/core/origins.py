"""Lets an instance of a model carry its origin: the stored JSON that it was loaded from.

As with the unknown fields of Protocol Buffers, the origin follows the instance through copies, and
takes no part in comparisons. `preserving` uses it when the instance is written.
"""

from __future__ import annotations

import re
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import InitVar, dataclass, fields, is_dataclass
from datetime import datetime
from functools import lru_cache, partial
from typing import Any, NamedTuple
from uuid import UUID

from .exact_json import from_json
from .jsonable import is_pydantic, jsonable, to_json

SEQUENCES = (list, tuple, deque)

_TIME_TEXT = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z?")
_UUID_TEXT = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_ORIGIN = "_skein_origin"
_COMPARISONS = "__eq__", "__lt__", "__le__", "__gt__", "__ge__"


class NestedOrigin(NamedTuple):
    """The origin of a dataclass in a pydantic model, which only that model can load again."""

    base: Any
    """What the model wrote for the instance when it was loaded."""
    stored: Any


def origin_of(value: Any) -> Any:
    """The JSON that an instance was loaded from, a `NestedOrigin`, or `None`."""
    return getattr(getattr(value, "__pydantic_fields_set__", value), _ORIGIN, None)


def declared_type(value: Any) -> Any:
    """The class of a value, or the dataclass for which its class is the carrier."""
    return vars(type(value)).get("_skein_model", type(value))


def is_verbatim(loaded: Any, stored: Any) -> bool:
    """Whether a loaded field would be written as it was stored."""
    if loaded is stored:
        return True
    # These two are common, and slow to format.
    if type(loaded) is datetime:
        return bool(_TIME_TEXT.fullmatch(stored))
    if type(loaded) is UUID:
        return bool(_UUID_TEXT.fullmatch(stored))
    if type(stored) is list and isinstance(loaded, SEQUENCES):
        return all(map(is_verbatim, loaded, stored))
    if type(stored) is dict:
        # An instance of a model has its own origin.
        return type(loaded) is not dict or all(map(is_verbatim, loaded.values(), stored.values()))
    written = loaded if isinstance(loaded, (str, int, float)) else jsonable(loaded)
    return isinstance(written, type(stored)) and bool(written == stored)


@dataclass
class _OriginField:
    """`dataclasses.replace` copies this pseudo-field, whereas `fields` and `asdict` omit it."""

    _skein_origin: InitVar[Any] = None


def _state(instance: Any) -> dict[str, Any]:
    names = [it.name for it in fields(instance) if hasattr(instance, it.name)]
    return {**getattr(instance, "__dict__", {}), **{it: getattr(instance, it) for it in names}}


def _set_state(instance: Any, state: dict[str, Any]) -> None:
    for name, value in state.items():
        object.__setattr__(instance, name, value)


def _as_declared(value: Any) -> Any:
    if (model := declared_type(value)) is type(value):
        return value
    _set_state(bare := object.__new__(model), _state(value))
    return bare


def _comparison(method: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """The comparisons of a dataclass demand that both sides have the same class."""
    return lambda self, other: method(_as_declared(self), _as_declared(other))


def _blank(model: Any) -> Any:
    return object.__new__(_carrier_class(model))


@lru_cache(maxsize=1024)
def _carrier_class(model: Any) -> type:
    """A subclass, because `dataclasses.replace` keeps nothing but the class and the fields."""

    def initialise(self: Any, /, *arguments: Any, _skein_origin: Any = None, **named: Any) -> None:
        model.__init__(self, *arguments, **named)
        object.__setattr__(self, _ORIGIN, _skein_origin)

    def reduce(self: Any, protocol: int) -> tuple[Any, ...]:
        return _blank, (model,), {**_state(self), _ORIGIN: origin_of(self)}

    members = {
        "__module__": model.__module__,
        "__qualname__": model.__qualname__,
        "__slots__": (_ORIGIN,),
        "__dataclass_fields__": {**model.__dataclass_fields__, **_OriginField.__dataclass_fields__},
        "__init__": initialise,
        "__hash__": model.__hash__,
        "__reduce_ex__": reduce,
        "__setstate__": _set_state,
        "_skein_model": model,
    }
    for name in _COMPARISONS:
        if (method := getattr(model, name)) is not getattr(object, name):
            members[name] = _comparison(method)
    return type(model.__name__, (model,), members)


def carrier(model: Any, stored: Any) -> Callable[..., Any]:
    """Returns a constructor for an instance of a dataclass that has the origin `stored`."""
    return partial(_carrier_class(model), _skein_origin=stored)


class _FieldsSet(set[str]):
    """Pydantic copies and pickles an instance's set of assigned fields, but never dumps it."""

    _skein_origin: Any


@lru_cache(maxsize=1024)
def _attributes(model: Any) -> dict[str, str]:
    """Maps the names that the fields of a model can have in JSON to their attributes."""
    if not is_pydantic(model):
        return {it.name: it.name for it in fields(model)}
    names = {name: name for name in model.model_fields}
    for name, it in model.model_fields.items():
        aliases = getattr(it.validation_alias, "choices", [it.validation_alias])
        names |= {alias: name for alias in (*aliases, it.serialization_alias) if type(alias) is str}
    return names


def content(value: Any) -> Any:
    """Unwraps pydantic's `RootModel`, which has no level of its own in JSON."""
    return content(value.root) if getattr(value, "__pydantic_root_model__", False) else value


def members(value: Any, names: dict[str, Any]) -> dict[str, Any]:
    """The parts of a value that correspond to the members of its JSON object."""
    if isinstance(value, dict):
        # Keys of other types have become strings, so they are matched by position.
        is_by_position = len(value) == len(names) and value.keys() != names.keys()
        return dict(zip(names, value.values(), strict=True)) if is_by_position else value
    if is_pydantic(type(value)) or is_dataclass(value):
        attributes = _attributes(declared_type(value))
        return {name: getattr(value, attributes[name], None) for name in names.keys() & attributes}
    return {}


def is_instance(value: Any) -> bool:
    return is_pydantic(type(value)) or is_dataclass(type(value))


def _matching(shown: list[dict[str, Any]], stored: list[Any]) -> list[Any]:
    """For each object, a stored one with the same texts and integers, or else `None`."""
    objects = [it for it in stored if type(it) is dict]
    names = [
        name
        for name in (shown[0] if shown else ())
        if all(type(it.get(name)) in (str, int) for it in (*shown, *objects))
    ]
    unused: defaultdict[tuple[Any, ...], deque[Any]] = defaultdict(deque)
    for it in objects if names else ():
        unused[tuple(map(it.get, names))].append(it)
    queues = (unused[tuple(map(it.get, names))] for it in shown)
    return [it.popleft() if it else None for it in queues]


def _elements(value: Any, json: list[Any]) -> Iterable[tuple[Any, Any]]:
    """Pairs the elements of a list with their JSON, even if a validator has sorted them."""
    if 1 < len(json) and type(json[0]) is dict and all(map(is_instance, value)):
        found = _matching([members(it, json[0]) for it in value], json)
        if None not in found:
            return zip(value, found, strict=True)
    return zip(value, json, strict=True) if len(value) == len(json) else ()


def instances(
    value: Any, json: Any, path: tuple[str, ...] = ()
) -> Iterator[tuple[Any, Any, tuple[str, ...]]]:
    """Each instance of a model in a value, with its JSON and the field names that lead to it."""
    if is_instance(value):
        yield value, json, path
    if type(json) is dict:
        nested = [name for name, it in json.items() if type(it) in (dict, list)]
        if nested and (parts := members(content(value), json)):
            for name in nested:
                yield from instances(parts.get(name), json[name], (*path, name))
    elif type(json) is list and isinstance(value := content(value), SEQUENCES):
        for it, part in _elements(value, json):
            if type(part) in (dict, list):
                yield from instances(it, part, path)


def _as_carrier(instance: Any, origin: Any) -> Any:
    _set_state(copy := _blank(declared_type(instance)), {**_state(instance), _ORIGIN: origin})
    return copy


def distinguished(loaded: list[Any], stored: list[Any]) -> list[Any]:
    """If one dataclass in a list has an origin, the others need theirs, to be told from it."""
    if all(origin_of(it) is None for it in loaded):
        return loaded
    return [
        _as_carrier(it, origin) if is_dataclass(it) and origin_of(it) is None else it
        for it, origin in zip(loaded, stored, strict=True)
    ]


def _with_carriers(value: Any, origins: dict[int, NestedOrigin]) -> Any:
    """Replaces the dataclass instances whose IDs have an origin, in place where possible."""
    if is_instance(value):
        if id(value) in origins:
            value = _as_carrier(value, origins[id(value)])
        names = [it for it in _attributes(declared_type(value)).values() if hasattr(value, it)]
        _set_state(value, {it: _with_carriers(getattr(value, it), origins) for it in names})
    elif isinstance(value, dict):
        value.update({name: _with_carriers(it, origins) for name, it in value.items()})
    elif isinstance(value, list | deque):
        for position, it in enumerate([*value]):
            value[position] = _with_carriers(it, origins)
    elif isinstance(value, tuple):
        return tuple.__new__(type(value), [_with_carriers(it, origins) for it in value])
    return value


def attach(root: Any, stored: Any) -> None:
    """Gives each instance in a freshly loaded pydantic instance its origin."""
    nested = {}
    for value, origin, _ in instances(root, stored):
        if is_pydantic(type(value)):
            assigned = _FieldsSet(value.__pydantic_fields_set__)
            assigned._skein_origin = origin
            object.__setattr__(value, "__pydantic_fields_set__", assigned)
        else:
            nested[id(value)] = origin
    if not nested:
        return
    try:
        text = to_json(root)
    except (TypeError, ValueError):
        # An instance that cannot be written can still be read.
        return
    if text != to_json(stored):
        dumped = instances(root, from_json(text, spelled=True))
        bases = {id(it): base for it, base, _ in dumped if id(it) in nested}
        _with_carriers(root, {it: NestedOrigin(base, nested[it]) for it, base in bases.items()})
