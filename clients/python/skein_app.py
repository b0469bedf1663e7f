"""Runs the handlers of a Skein app in Python. This file needs only the standard library.

    app = skein_app.App("shop", table="stock")

    @app.handler                    # `def` is a transaction, `async def` a workflow
    def order(want, db):
        left = db.get("stock", want["sku"]) or 0
        if left < want["n"]:
            raise skein_app.Refused(409, f"only {left} left")
        db.put("stock", want["sku"], left - want["n"])
        return {"left": left - want["n"]}

    app.serve("http://localhost:9990")

A value is JSON or `bytes`. Bytes of a type `text/*` arrive as `str`. Bytes within JSON become
base64, and a `datetime` becomes the same text as in `skeindb`. A long number that was read keeps
its digits when it is written back. `docs/WORKERS.md` describes the protocol.
"""

from __future__ import annotations

import asyncio
import base64
import collections
import contextlib
import contextvars
import functools
import http.client
import inspect
import itertools
import json
import logging
import math
import os
import queue
import random
import re
import selectors
import socket
import ssl
import sys
import threading
import time
import traceback
import urllib.parse
import zlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timezone
from decimal import Decimal
from typing import Any, NamedTuple, TypeVar, cast, overload

__all__ = ["App", "Bytes", "Db", "Error", "Flow", "Refused", "Response", "Row", "StepFailed"]

Key = str | bytes | int
_Message = dict[str, Any]
_Handler = TypeVar("_Handler", bound=Callable[..., Any])

_UNSET: Any = object()
_PAUSE_SECONDS = 1.0
# A peer responds to a poll for work within 30 s.
_TIMEOUT_SECONDS = 90.0
# The number of calls, and of steps, that a workflow waits for at once.
_OVERLAP_MAX = 16
# While a step's function runs, the peer is asked this often whether other operations have ended.
_POLL_SECONDS = 0.02

_log = logging.getLogger("skein_app")
_in_step: contextvars.ContextVar[_StepRun | None] = contextvars.ContextVar(
    "skein_app.in_step", default=None
)
_in_workflow = contextvars.ContextVar("skein_app.in_workflow", default=False)


class Refused(Exception):
    """Raise this to reject a call without writing. The caller gets the 4xx status and detail.

    If a step has violated a unique index, `index` is its name.
    """

    def __init__(self, status: int, detail: str = "", index: str | None = None) -> None:
        if not 400 <= status <= 499:
            raise _Misuse(f"Refused requires a status from 400 to 499, not {status}")
        super().__init__(detail)
        self.status = status
        self.detail = detail
        self.index = index


class Error(Exception):
    """An invalid operation, or an error from the peer. `status` is the HTTP status, if any."""

    def __init__(self, detail: str, status: int | None = None) -> None:
        super().__init__(detail)
        self.status = status


class StepFailed(Error):
    """Raised in a workflow when the step named `step` has used up its attempts."""

    def __init__(self, detail: str, step: str) -> None:
        super().__init__(detail)
        self.step = step


class _Misuse(Error):
    """An invalid use of the API, which a retry will not cure."""


class _Over(BaseException):
    """Unwinds a handler whose attempt has ended. `except Exception` does not catch it."""


class Bytes(bytes):
    """Bytes with a media type. All bytes arrive in this form."""

    content_type: str | None

    def __new__(cls, data: bytes, content_type: str | None = None) -> Bytes:
        self = super().__new__(cls, data)
        self.content_type = content_type
        return self


class Row(NamedTuple):
    """A row returned by a scan or a query."""

    key: str | bytes
    value: Any


@dataclass(frozen=True)
class Response:
    """The response to `Flow.fetch`. If a step returns it, the workflow gets it as a `dict`."""

    status: int
    headers: dict[str, str]
    body: Any
    ok: bool = field(init=False)
    """Whether the status is from 200 to 299."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "ok", 200 <= self.status <= 299)

    def __getitem__(self, name: str) -> Any:
        return vars(self)[name]


def _plain(value: object) -> object:
    if isinstance(value, bytes | bytearray | memoryview):
        return base64.b64encode(value).decode()
    if isinstance(value, Response):
        return vars(value)
    if isinstance(value, datetime):
        utc = value if value.utcoffset() is None else value.astimezone(timezone.utc)
        if getattr(utc, "nanosecond", 0) or not 1 <= utc.year <= 9999:
            raise TypeError(f"{value} must have whole microseconds and a four-digit year")
        return utc.isoformat(timespec="microseconds").replace("+00:00", "Z")
    raise TypeError(f"a value must be JSON, bytes or a datetime, not {type(value).__name__}")


# This file must work on its own, so it repeats the rules of `skeindb.core.exact_json`.
class _ExactFloat(float):
    """A number with more digits than a float has. `str` returns all of them."""

    text: str

    def __repr__(self) -> str:
        return self.text


def _float(text: str) -> float:
    number = float(text)
    with contextlib.suppress(ArithmeticError):
        if repr(number) == text or Decimal(repr(number)) == Decimal(text):
            return number
    exact = _ExactFloat(number)
    exact.text = text
    return exact


_SCALARS = frozenset({str, int, float, bool, type(None)})
_decode = json.JSONDecoder(parse_float=_float).decode
_dump = json.JSONEncoder(separators=(",", ":"), allow_nan=False, default=_plain).encode
# Skips escaped backslashes and surrogate pairs, and captures any other surrogate.
_UNPAIRED = re.compile(r"\\\\|\\ud[89ab]..\\ud[c-f]..|(\\ud[89a-f]..)")


def _encode(value: object) -> str:
    text = _dump(value)
    if "\\ud" in text and (found := next(filter(None, _UNPAIRED.findall(text)), None)):
        raise TypeError(f"a string has the unpaired surrogate {found}, which is not Unicode text")
    return text


def _printable(*values: object) -> str:
    """Joins the parts of a message, and escapes unpaired surrogates."""
    return " ".join(map(str, values)).encode(errors="backslashreplace").decode()


def _parse(text: str | bytes) -> Any:
    return _decode(text if isinstance(text, str) else text.decode())


def _is_rounded(value: Any) -> bool:
    """Whether `_encode` would round a number. Rejects the keys that it would turn into strings."""
    if isinstance(value, dict):
        for name in value:
            if not isinstance(name, str):
                raise TypeError(f"the key {name!r} is not a string, and would be read back as one")
        value = value.values()
    elif isinstance(value, Response):
        value = [value.body]
    elif not isinstance(value, (list, tuple)):
        return isinstance(value, _ExactFloat)
    is_rounded = False
    for it in value:
        if type(it) not in _SCALARS:
            is_rounded |= _is_rounded(it)
    return is_rounded


def _json(value: Any) -> str:
    if not _is_rounded(value):
        return _encode(value)
    if isinstance(value, _ExactFloat):
        return value.text
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_json, value))}]"
    members = (vars(value) if isinstance(value, Response) else value).items()
    return "{" + ",".join(f"{_encode(name)}:{_json(it)}" for name, it in members) + "}"


def _present(**members: object) -> _Message:
    return {name: value for name, value in members.items() if value is not None}


def _pack(value: object, content_type: str | None = None) -> _Message:
    if not isinstance(value, bytes | bytearray | memoryview):
        if content_type is None:
            return {"value": value}
        value = (value if isinstance(value, str) else _json(value)).encode()
    content_type = content_type or getattr(value, "content_type", None)
    return _present(base64=_plain(value), contentType=content_type)


def _unpack(message: _Message) -> Any:
    if "base64" not in message:
        return message.get("value")
    return _text_or_bytes(base64.b64decode(message["base64"]), message.get("contentType"))


def _text_or_bytes(data: bytes, content_type: str | None) -> str | Bytes:
    if content_type and content_type.startswith("text/"):
        with contextlib.suppress(UnicodeDecodeError):
            return data.decode()
    return Bytes(data, content_type)


def _pack_key(key: Key) -> _Message:
    if isinstance(key, bytes):
        return {"keyBase64": _plain(key)}
    if isinstance(key, bool) or not isinstance(key, str | int):
        raise TypeError(f"a key must be str, bytes or int, not {type(key).__name__}")
    return {"key": str(key)}


def _unpack_key(message: _Message) -> str | bytes:
    return base64.b64decode(message["keyBase64"]) if "keyBase64" in message else str(message["key"])


def _row_name(table: str, key: Key) -> tuple[str, bytes]:
    return table, key if isinstance(key, bytes) else str(key).encode(errors="surrogatepass")


def _addressed(name: str, data: object, key: Key | None, content_type: str | None) -> _Message:
    return {"name": name, **({} if key is None else _pack_key(key)), **_pack(data, content_type)}


def _range(table: str, start: str | None, end: str | None, prefix: str | None) -> _Message:
    if any(isinstance(it, bytes) for it in (start, end, prefix)):
        raise TypeError("the bounds of a range must be text")
    return _present(table=table, to=end, prefix=prefix, **{"from": start})


class _HttpResponse(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    def problem(self) -> str:
        try:
            return f"{self.status}: {json.loads(self.body)['detail']}"
        except (ValueError, KeyError, TypeError):
            return f"{self.status}: {self.body[:200].decode(errors='replace')}"


class _Connection:
    """A kept-alive connection to the admin port, for one thread."""

    def __init__(self, url: str, token: str | None, app: str) -> None:
        parts = urllib.parse.urlsplit(url if "://" in url else f"http://{url}")
        self._http: http.client.HTTPConnection
        if parts.scheme == "https":
            tls = ssl.create_default_context(cafile=os.environ.get("SKEIN_CA") or None)
            self._http = http.client.HTTPSConnection(
                parts.netloc, timeout=_TIMEOUT_SECONDS, context=tls
            )
        elif parts.scheme == "http":
            self._http = http.client.HTTPConnection(parts.netloc, timeout=_TIMEOUT_SECONDS)
        else:
            raise ValueError(f"{url} must start with http:// or https://")
        self._url = url
        self._path = f"{parts.path.rstrip('/')}/admin"
        self._app = urllib.parse.quote(app, safe="")
        self._headers = {"Content-Type": "application/json"}
        if token:
            self._headers["Authorization"] = f"Bearer {token}"
        self._used = time.monotonic()

    def request(self, method: str, route: str, body: str, call: str | None = None) -> _HttpResponse:
        """Raises `OSError` if a later attempt may succeed, and `Error` if none will."""
        headers = self._headers if call is None else {**self._headers, "Call": call}
        try:
            self._drop_if_closed()
            self._http.request(method, f"{self._path}/{route}/{self._app}", body.encode(), headers)
            raw = self._http.getresponse()
            response = _HttpResponse(raw.status, raw.headers, raw.read())
        except ssl.SSLCertVerificationError as error:
            raise Error(f"{self._url}: {error}; set SKEIN_CA to the cell's ca.pem") from None
        except (OSError, http.client.HTTPException) as error:
            self._http.close()
            raise OSError(f"{self._url} is not responding: {error!r}") from None
        self._used = time.monotonic()
        if response.status >= 500 or response.status == 429:
            raise OSError(f"{self._url} returned {response.problem()}")
        # 400, 410 and 413 affect only the current attempt.
        if response.status >= 300 and not (call and response.status in (400, 410, 413)):
            advice = {
                401: "; pass a token, or set SKEIN_TOKEN",
                404: "; check that this is the admin port, and that the app still exists",
            }.get(response.status, "")
            raise Error(f"{self._url} returned {response.problem()}{advice}", response.status)
        return response

    def _drop_if_closed(self) -> None:
        # The peer may close an idle connection during a long step. No report is sent twice, so
        # the worker has to notice that beforehand.
        if self._http.sock and time.monotonic() - self._used > 1:
            with selectors.DefaultSelector() as selector:
                selector.register(self._http.sock, selectors.EVENT_READ)
                closed = selector.select(0)
            if closed:
                self._http.close()

    def interrupt(self) -> None:
        """Wakes the thread that waits for a response."""
        if sock := self._http.sock:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._http.close()


class _Attempt:
    """One attempt at a call, with its buffered effects and its outcome."""

    def __init__(self, connection: _Connection, call: _HttpResponse) -> None:
        self.id: str = call.headers["Call"]
        self.time = int(call.headers["Call-Time"])
        self.seed: str = call.headers["Call-Seed"]
        self.key: str | bytes | None = None
        if (key := call.headers["Key"]) is not None:
            self.key = raw = urllib.parse.unquote_to_bytes(key)
            with contextlib.suppress(UnicodeDecodeError):
                self.key = raw.decode()
        self.caller = urllib.parse.unquote(call.headers.get("Caller", "")) or None
        # After a failed fetch, any error in the same step may be transient.
        self.fetch_failed = False
        # An invalid use of `Flow` outside a step. It ends the attempt, even if it is caught.
        self.misuse: Exception | None = None
        # The fields of the last report, once the attempt has ended.
        self.outcome: _Message | None = None
        # Whether the peer has dropped the call and expects no final report.
        self.dropped = False
        self._connection = connection
        self._lists: dict[str, list[str]] = {}

    def check(self) -> None:
        if self.outcome is not None or self.misuse:
            raise _Over("this db or flow belongs to an attempt that has ended")

    def add(self, name: str, item: object) -> None:
        self.check()
        # Serialise now, because the handler may modify the object later.
        text = _json(item)
        self._lists.setdefault(name, []).append(text)

    def report(self, members: _Message) -> str:
        parts = [f'"{name}":{_json(value)}' for name, value in members.items()]
        parts += [f'"{name}":[{",".join(items)}]' for name, items in self._lists.items()]
        self._lists = {}
        return f"{{{','.join(parts)}}}"

    def ask(self, name: str, question: object, **options: object) -> _Message:
        self.check()
        report = self.report({name: question, **_present(**options)})
        message: _Message = {"stop": True}
        try:
            response = self._connection.request("POST", "work", report, self.id)
            if response.status == 200:
                message = _parse(response.body)
            else:
                _log.warning("The peer dropped a call with status %s", response.problem())
        except (OSError, Error) as error:
            # A persistent error will recur on the next poll for work.
            _log.warning("The worker dropped a call: %s", error)
        if message.get("stop"):
            self.outcome, self.dropped = {}, True
            raise _Over
        if name == "fetch" and not {"invalid", "busy"} & message.keys():
            self.fetch_failed |= not 200 <= message.get("status", 0) <= 299
        if "error" in message and name != "step":
            invalid = message.get("invalid") or name not in ("fetch", "call")
            raise (_Misuse if invalid else Error)(message["error"], message.get("status"))
        return message

    def succeed(self, result: object) -> None:
        self.check()
        if isinstance(result, bytes | bytearray | memoryview):
            self.add("replies", _pack(result))
            result = None
        self.outcome = _present(reply=_parse(_json(result)))

    def fail(self, error: BaseException) -> None:
        if self.outcome is not None:
            return
        # A `TaskGroup` wraps the exceptions of its tasks.
        while type(error).__name__ in ("ExceptionGroup", "BaseExceptionGroup"):
            error = cast(Any, error).exceptions[0]
        error = self.misuse or error
        self._lists = {name: items for name, items in self._lists.items() if name == "log"}
        if isinstance(error, Refused):
            self.outcome = {"refuse": error.status, "detail": _printable(error.detail)}
            if error.index is not None:
                self.outcome["index"] = _printable(error.index)
            return
        _log.error("A handler has failed", exc_info=error)
        frames = [it for it in traceback.extract_tb(error.__traceback__) if it.filename != __file__]
        place = "".join(f"{os.path.basename(it.filename)}:{it.lineno}: " for it in frames[-1:])
        lines = [f"{place}{type(error).__name__.lstrip('_')}: {error}"]
        for it in reversed(frames):
            column = (getattr(it, "colno", None) or 0) + 1  # Python 3.10 has no columns.
            lines.append(f"    at {it.name} ({os.path.basename(it.filename)}:{it.lineno}:{column})")
        is_bug = isinstance(error, TypeError | NameError | AttributeError | _Misuse)
        is_bug |= error is self.misuse
        self.outcome = {"error": _printable("\n".join(lines))}
        if is_bug and not self.fetch_failed:
            self.outcome["bug"] = True


class Db:
    """A transaction. It sees its own writes, and runs again if rows that it has read change.

    Attributes:
        time: The time of the call in microseconds since 1970; the same in every retry.
        key: The key of the call or event, or None.
        caller: The user who made the call or the app that emitted the event, or None.
    """

    def __init__(self, attempt: _Attempt, step: int) -> None:
        self.time, self.key, self.caller = attempt.time, attempt.key, attempt.caller
        self._open: _Attempt | None = attempt
        self._seed = f"{attempt.seed}/{step}"
        self._random: random.Random | None = None
        # For the rows that were read, because a `str` or changed bytes have no media type.
        self._media_types: dict[tuple[str, bytes], str | None] = {}

    @property
    def _attempt(self) -> _Attempt:
        if self._open is None:
            raise _Misuse("db cannot be used after its transaction has returned")
        return self._open

    def _run(self, function: Callable[[Db], Any]) -> Any:
        try:
            result = function(self)
        finally:
            self._open = None
        if inspect.isawaitable(result):
            if inspect.iscoroutine(result):
                result.close()
            raise TypeError("a transaction cannot await; use an `async def` handler and flow.step")
        return result

    def get(self, table: str, key: Key) -> Any:
        """The value of a row, or None."""
        row = self._attempt.ask("get", {"table": table, **_pack_key(key)})
        return self._unpack_row(table, key, row)

    def _unpack_row(self, table: str, key: Key, row: _Message) -> Any:
        self._media_types[_row_name(table, key)] = row.get("contentType")
        return _unpack(row)

    def _unpack_rows(self, table: str, rows: list[_Message]) -> list[Row]:
        keyed = ((_unpack_key(row), row) for row in rows)
        return [Row(key, self._unpack_row(table, key, row)) for key, row in keyed]

    def _pack_row(self, table: str, key: Key, value: object, content_type: str | None) -> _Message:
        name = _row_name(table, key)
        if content_type is None and isinstance(value, str | bytes | bytearray | memoryview):
            content_type = getattr(value, "content_type", None) or self._media_types.get(name)
        message = _pack(value, content_type)
        if name in self._media_types:
            self._media_types[name] = content_type
        return message

    def put(
        self,
        table: str,
        key: Key,
        value: object,
        *,
        expires_in: str | None = None,
        content_type: str | None = None,
    ) -> None:
        """Writes a row. `expires_in` is a TTL such as "30m".

        Text or bytes keep the media type of a row that the transaction has read, by default.
        """
        self._write("put", table, key, self._pack_row(table, key, value, content_type), expires_in)

    def create(
        self,
        table: str,
        key: Key,
        value: object,
        *,
        expires_in: str | None = None,
        content_type: str | None = None,
    ) -> None:
        """Writes a row that must not exist yet."""
        content = self._pack_row(table, key, value, content_type)
        self._write("create", table, key, content, expires_in)

    def delete(self, table: str, key: Key) -> None:
        """Deletes a row."""
        self._write("delete", table, key, {}, None)

    def _write(self, op: str, table: str, key: Key, value: _Message, expiry: str | None) -> None:
        write = _present(op=op, table=table, expiresIn=expiry)
        self._attempt.add("write", write | _pack_key(key) | value)

    def scan(
        self,
        table: str,
        start: str | None = None,
        end: str | None = None,
        limit: int | None = None,
        *,
        prefix: str | None = None,
        reverse: bool = False,
        phantoms: str | None = None,
    ) -> list[Row]:
        """Reads a range of rows. With `phantoms="allowed"`, an insert into it is no conflict."""
        options = _present(limit=limit, reverse=reverse or None, phantoms=phantoms)
        rows = self._attempt.ask("scan", _range(table, start, end, prefix) | options)["rows"]
        return self._unpack_rows(table, rows)

    def count(
        self,
        table: str,
        start: str | None = None,
        end: str | None = None,
        *,
        prefix: str | None = None,
        phantoms: str | None = None,
    ) -> int:
        """The number of rows in a range. `phantoms` is as for `scan`."""
        question = _range(table, start, end, prefix) | _present(phantoms=phantoms)
        return int(self._attempt.ask("count", question)["count"])

    def delete_range(
        self,
        table: str,
        start: str | None = None,
        end: str | None = None,
        *,
        prefix: str | None = None,
    ) -> None:
        """Deletes any number of rows. The range must not be the whole table."""
        self._attempt.ask("deleteRange", _range(table, start, end, prefix))

    def query(
        self,
        table: str,
        index: str,
        value: str | float | datetime = _UNSET,
        *,
        start: str | float | datetime = _UNSET,
        end: str | float | datetime = _UNSET,
        prefix: str | None = None,
        limit: int | None = None,
        reverse: bool = False,
        phantoms: str | None = None,
    ) -> list[Row]:
        """Finds the rows whose indexed field equals `value`, or is in the range [start, end).

        `prefix` restricts the rows' keys. `phantoms` is as for `scan`.
        """
        bounds = {"is": value, "from": start, "to": end}
        bounds = {name: it for name, it in bounds.items() if it is not _UNSET}
        for it in bounds.values():
            is_finite = isinstance(it, float) and math.isfinite(it)
            if not (is_finite or isinstance(it, str | int | datetime)):
                accepted = "a str, a finite number, a bool or a datetime"
                raise TypeError(f"a query takes {accepted}, not {it!r}")
        options = _present(limit=limit, reverse=reverse or None, phantoms=phantoms, **bounds)
        question = {"table": table, "index": index} | _present(prefix=prefix) | options
        rows = self._attempt.ask("query", question)["rows"]
        return self._unpack_rows(table, rows)

    def secret(self, name: str) -> str:
        """The value of one of the app's secrets. Raises `Error` if the secret is not set."""
        return str(self._attempt.ask("secret", name)["value"])

    def id(self, table: str) -> str:
        """A new key for the table, in the cohort of the call."""
        return str(self._attempt.ask("id", table)["key"])

    def emit(
        self,
        name: str,
        data: object = None,
        *,
        key: Key | None = None,
        delay: str | None = None,
        at: int | datetime | None = None,
        content_type: str | None = None,
    ) -> None:
        """Sends an event if the transaction commits.

        `delay` is a duration such as "10m". `at` is a datetime, or microseconds since 1970.
        """
        if isinstance(at, datetime):
            at = round(at.timestamp() * 1_000_000)
        when = _present(at=at, **{"in": delay})
        self._attempt.add("emit", _addressed(name, data, key, content_type) | when)

    def reply(self, data: object, *, content_type: str | None = None) -> None:
        """Adds a part to the response. The handler's result is the last part, unless it is None."""
        self._attempt.add("replies", _pack(data, content_type))

    def log(self, *values: object) -> None:
        """Adds a line to `skein app log`."""
        self._attempt.add("log", _printable(*values))

    def random(self) -> float:
        """Returns a number in [0, 1). The sequence is the same on every retry."""
        self._random = self._random or random.Random(self._seed)
        return self._random.random()


def _fingerprint(function: Any) -> str:
    """A hash of the names and strings in a function, which formatting does not change."""

    def words(item: Any) -> set[str]:
        if inspect.iscode(item):
            return {*item.co_names, *item.co_freevars} | words(item.co_consts)
        if isinstance(item, tuple):
            return {word for part in item for word in words(part)}
        return {item} if isinstance(item, str) else set()

    function = inspect.unwrap(getattr(function, "func", function))
    found = words(getattr(function, "__code__", type(function).__name__)) - {function.__doc__}
    return f"{zlib.crc32(json.dumps(sorted(found)).encode()):x}"


def _recording_misuse(method: _Handler) -> _Handler:
    """Keeps an `except` clause from compensating for an invalid call of a `Flow` method."""

    def record(flow: Flow, error: Exception) -> None:
        if isinstance(error, _Misuse | TypeError | ValueError) and not _in_step.get():
            flow._attempt.misuse = flow._attempt.misuse or error

    def call(flow: Flow, *args: Any, **options: Any) -> Any:
        try:
            return method(flow, *args, **options)
        except Exception as error:
            record(flow, error)
            raise

    async def call_async(flow: Flow, *args: Any, **options: Any) -> Any:
        try:
            return await method(flow, *args, **options)
        except Exception as error:
            record(flow, error)
            raise

    wrapper = call_async if inspect.iscoroutinefunction(method) else call
    return cast(_Handler, functools.wraps(method)(wrapper))


@dataclass(eq=False)
class _Request:
    """An HTTP request of a step, with the peer's latest response."""

    question: _Message
    outcome: asyncio.Future[_Message]
    response: _Message = field(default_factory=dict)


class _StepRun:
    """One execution of a step's function. It continues while the step is paused."""

    def __init__(self, function: Callable[[], Any], context: contextvars.Context) -> None:
        self.requests: list[_Request] = []
        self.result: _Message = {}
        self.error: BaseException | None = None
        context.run(_in_step.set, self)
        self.task = context.run(asyncio.create_task, self._run(function))

    async def _run(self, function: Callable[[], Any]) -> None:
        try:
            result = function()
            if inspect.isawaitable(result):
                result = await result
            self.result = {} if result is None else _parse(_json(_pack(result)))
        except BaseException as error:
            self.error = error

    def unanswered(self) -> list[_Request]:
        return [it for it in self.requests if not it.outcome.done()]

    def is_running(self) -> bool:
        """Whether the function waits for something other than the peer."""
        return not (self.task.done() or self.unanswered())


@dataclass(eq=False)
class _Operation:
    """A step, sleep, call or finish that a workflow awaits, or a timer of its event loop."""

    kind: str
    question: Any
    outcome: asyncio.Future[Any] | asyncio.TimerHandle
    # The function of a step, and the number of earlier steps with its name.
    function: Callable[[], Any] | None = None
    instance: int | None = None
    is_transaction: bool = False
    context: contextvars.Context = field(default_factory=contextvars.copy_context)
    run: _StepRun | None = None
    options: _Message = field(default_factory=dict)
    # What a timer does when it fires, and after how many seconds.
    callback: Callable[[], object] | None = None
    seconds: float = 0
    # When a sleep ends, or when a step is retried.
    due: int | None = None
    # The peer's number for a call or step that has started.
    position: int | None = None
    has_ended: bool = False

    def is_wanted(self) -> bool:
        return not (self.has_ended or self.outcome.cancelled())

    def is_running(self) -> bool:
        return self.is_wanted() and self.run is not None and self.run.is_running()


class _Task(asyncio.Task[Any]):
    """A task of a workflow. Sets of tasks, as in `asyncio.wait`, have one order in all replays."""

    def __init__(self, number: int, coroutine: Any, **options: Any) -> None:
        self._number = number
        self.was_awaited = False
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number

    def add_done_callback(self, *arguments: Any, **options: Any) -> None:
        self.was_awaited = True
        super().add_done_callback(*arguments, **options)


class _IdleSelector(selectors.DefaultSelector):
    """Reports that the event loop has no code to run, which is when it is willing to wait."""

    on_idle: asyncio.Future[None] | None = None

    def select(self, timeout: float | None = None) -> Any:
        if timeout != 0 and self.on_idle and not self.on_idle.done():
            self.on_idle.set_result(None)
            timeout = 0
        return super().select(timeout)


class _Delay(float):
    """A time that asyncio has computed from a duration."""


class _Now(float):
    """The time of a workflow's event loop, which stands still at 0."""

    def __add__(self, seconds: float) -> float:
        return _Delay(seconds)


class _WorkflowLoop(asyncio.SelectorEventLoop):
    """Runs the code outside steps deterministically: its timers are sleeps, and it does no I/O.

    Within a step, this is an ordinary event loop.
    """

    def __init__(self, attempt: _Attempt) -> None:
        self._idle_selector = _IdleSelector()
        self._attempt = attempt
        self._numbers = itertools.count()
        self.pending: list[_Operation] = []
        self.changed = asyncio.Event()
        super().__init__(self._idle_selector)

    def _is_replayed(self) -> bool:
        return _in_workflow.get() and not _in_step.get() and self._attempt.outcome is None

    def _reject(self, why: str) -> _Misuse:
        self._attempt.misuse = error = _Misuse(why)
        self.changed.set()
        return error

    def add(self, operation: _Operation) -> None:
        self.pending.append(operation)
        self.changed.set()

    async def idle(self) -> None:
        self._idle_selector.on_idle = self.create_future()
        await self._idle_selector.on_idle

    def time(self) -> float:
        if not self._is_replayed():
            return super().time()
        if not sys._getframe(1).f_globals.get("__name__", "").startswith("asyncio."):
            raise self._reject_clock("loop.time()")
        return _Now()

    def _reject_clock(self, what: str) -> _Misuse:
        return self._reject(
            f"a workflow can use {what} only within flow.step, because the loop's clock cannot be "
            "replayed; use a duration, as in asyncio.timeout or asyncio.wait_for"
        )

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *arguments: Any, context: Any = None
    ) -> Any:
        if not self._is_replayed() or when <= 0:
            return super().call_at(when, callback, *arguments, context=context)
        handle = asyncio.TimerHandle(when, callback, arguments, self, context)
        if when < math.inf:
            if not isinstance(when, _Delay):
                raise self._reject_clock("an absolute deadline")
            context = context or contextvars.copy_context()
            fire = functools.partial(self.call_soon, callback, *arguments, context=context)
            delay = f"{math.ceil(round(when * 1000, 6))}ms"
            self.add(_Operation("sleep", delay, handle, callback=fire, seconds=when))
        return handle

    def create_task(self, coro: Any, **options: Any) -> Any:
        if not self._is_replayed():
            return super().create_task(coro, **options)
        for frame, _ in traceback.walk_stack(sys._getframe(1)):
            if not frame.f_globals.get("__name__", "").startswith("asyncio."):
                break
            if frame.f_code.co_name in ("as_completed", "wait"):
                coro.close()
                raise self._reject(
                    f"asyncio.{frame.f_code.co_name} starts coroutines in a random order, which "
                    "cannot be replayed; pass it tasks from asyncio.create_task"
                )
        return _Task(next(self._numbers), coro, loop=self, **options)

    def _check_in_step(self, what: str) -> None:
        if self._is_replayed():
            raise self._reject(f"a workflow can use {what} only within flow.step")

    def run_in_executor(self, *arguments: Any) -> Any:  # type: ignore[override]
        self._check_in_step("threads and the network")
        return super().run_in_executor(*arguments)

    def sock_connect(self, *arguments: Any) -> Any:
        self._check_in_step("the network")
        return super().sock_connect(*arguments)

    def subprocess_exec(self, *arguments: Any, **options: Any) -> Any:
        self._check_in_step("processes")
        return super().subprocess_exec(*arguments, **options)

    def subprocess_shell(self, *arguments: Any, **options: Any) -> Any:
        self._check_in_step("processes")
        return super().subprocess_shell(*arguments, **options)

    def shut_down(self) -> None:
        """Cleans up as `asyncio.run` does."""
        with contextlib.closing(self):
            if tasks := asyncio.all_tasks(self):
                for task in tasks:
                    task.cancel()
                self.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
            self.run_until_complete(self.shutdown_asyncgens())
            self.run_until_complete(self.shutdown_default_executor())


class _Scheduler:
    """Advances one operation whenever no code can run; see `docs/WORKERS.md`.

    Each decision depends only on the code and on recorded responses, so a replay repeats it.
    """

    def __init__(self, attempt: _Attempt, loop: _WorkflowLoop) -> None:
        self._attempt = attempt
        self._loop = loop
        self._clock = 0
        self._is_concurrent = False
        # The steps that cannot proceed until something else has happened.
        self._busy: set[_Operation] = set()

    async def run(self, workflow: Callable[[], Awaitable[Any]]) -> None:
        loop, context = self._loop, contextvars.copy_context()
        context.run(_in_workflow.set, True)
        main = context.run(loop.create_task, self._guarded(workflow))
        main.add_done_callback(lambda _: loop.changed.set())
        while not await self._once_idle(main.done):
            if not await self._advance():
                loop.changed.clear()
                await loop.changed.wait()
        # The losers of a race are cancelled. The steps of tasks that nothing has awaited still run.
        for task in sorted(asyncio.all_tasks(), key=hash):
            if isinstance(task, _Task) and task.was_awaited:
                task.cancel()
        while await self._once_idle(self._has_work):
            await self._advance()
        self._attempt.succeed(main.result())

    async def _guarded(self, workflow: Callable[[], Awaitable[Any]]) -> Any:
        try:
            return await workflow()
        except BaseException as error:
            self._attempt.fail(error)

    async def _once_idle(self, condition: Callable[[], bool]) -> bool:
        await self._loop.idle()
        self._attempt.check()
        return condition()

    def _has_work(self) -> bool:
        return any(it.is_wanted() and it.kind != "sleep" for it in self._loop.pending)

    async def _advance(self) -> bool:
        """Returns whether there was an operation to advance."""
        pending = self._loop.pending
        # A sequential history has the cancelled operations too, but no timers of the event loop.
        pending[:] = [
            it
            for it in pending
            if it.is_wanted() or not (it.has_ended or it.callback or self._is_concurrent)
        ]
        if not pending:
            return False
        first = pending[0]
        is_plain = first.due is None and first.position is None and not first.callback
        if len(pending) == 1 and first.is_wanted() and is_plain:
            await self._run(first)
        elif self._start_timers():
            await self._run_concurrently([it for it in pending if it.is_wanted()])
        elif oldest := next((it for it in pending if not it.callback), None):
            await self._run(oldest)
        else:
            timer = min(pending, key=lambda it: it.seconds)
            await asyncio.sleep(timer.seconds)
            await self._end(timer, {})
        return True

    def _start_timers(self) -> bool:
        """Returns false if the peer runs this workflow's operations one at a time."""
        wanted = filter(_Operation.is_wanted, self._loop.pending)
        sleeps = [it for it in wanted if it.kind == "sleep" and it.due is None]
        if sleeps or not self._is_concurrent:
            response = self._attempt.ask("timers", [it.question for it in sleeps])
            if "due" not in response:
                return False
            for sleep, due in zip(sleeps, response["due"], strict=True):
                sleep.due = due
        self._is_concurrent = True
        return True

    async def _run_concurrently(self, wanted: list[_Operation]) -> None:
        timers = [it for it in wanted if it.due is not None]
        timer = min(timers, key=lambda it: it.due or 0, default=None)
        if timer and (timer.due or 0) <= self._clock:
            timer.due = None
            if timer.kind == "sleep":
                await self._end(timer, {})
            return
        calls = {it.position: it for it in wanted if it.kind == "call" and it.position is not None}
        steps = [it for it in wanted if it.kind == "step" and it.due is None][:_OVERLAP_MAX]
        is_any_running = any(it.is_running() for it in steps)

        def can_proceed(it: _Operation) -> bool:
            if it.kind == "step":
                must_wait = it.is_running() or (is_any_running and it.run and it.run.error)
                return it in steps and it not in self._busy and not must_wait
            if it.kind == "call":
                return it.position is None and len(calls) < _OVERLAP_MAX
            return it.kind == "finish"

        chosen = next(filter(can_proceed, wanted), None)
        wait = _present(until=timer and timer.due, calls=list(calls) or None)
        if chosen and chosen.kind == "finish":
            return await self._run(chosen)
        if chosen:
            response = self._ask(chosen, wait=wait | _present(resume=chosen.position))
        elif is_any_running:
            response = await self._await_steps(wait)
        elif wait or self._busy:
            response = self._attempt.ask("wait", wait | _present(busy=bool(self._busy) or None))
        else:
            return
        if chosen and "busy" in response:
            self._busy.add(chosen)
        elif chosen and chosen.function and not response:
            await self._run_step(chosen, is_alone=False)
        else:
            await self._receive(response, chosen, calls)

    async def _receive(
        self, response: _Message, chosen: _Operation | None, calls: dict[int, _Operation]
    ) -> None:
        self._busy.clear()
        if "now" in response:
            self._clock = response["now"]
        elif "call" in response:
            call = calls[response["call"]]
            await (self._run(call) if response.get("failed") else self._end(call, response))
        elif chosen and "pending" in response:
            chosen.position = response["pending"]
        elif chosen and "resume" in response:
            chosen.position, chosen.due = response["resume"], response["at"]
        elif chosen:
            await self._end(chosen, response)

    async def _await_steps(self, wait: _Message) -> _Message:
        """Waits in this process, because waiting in the peer would end the running functions."""
        seconds = None
        if self._busy or "calls" in wait:
            seconds = _POLL_SECONDS
        elif "until" in wait:
            # The peer's clock may differ from this one.
            seconds = min(max(wait["until"] / 1e6 - time.time(), _POLL_SECONDS), _PAUSE_SECONDS)
        self._loop.changed.clear()
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._loop.changed.wait(), seconds)
            return {}
        return self._attempt.ask("wait", wait | {"poll": True}) if wait else {}

    def _ask(self, it: _Operation, **options: object) -> _Message:
        instance = it.instance if self._is_concurrent else None
        return self._attempt.ask(it.kind, it.question, instance=instance, **it.options, **options)

    async def _run(self, operation: _Operation) -> None:
        """Runs an operation to its end, without any other in between."""
        try:
            for reply in operation.options.pop("replies", ()):
                self._attempt.add("replies", reply)
            response = self._ask(operation)
        except Error as error:
            response = {"raised": error}
        if operation.function and not response:
            await self._run_step(operation, is_alone=True)
        else:
            await self._end(operation, response)

    async def _run_step(self, step: _Operation, *, is_alone: bool) -> None:
        """Continues a step that the peer has opened, until it ends or has to pause."""
        run = step.run
        if not run or step.is_transaction:
            run = self._start(step)
        self._attempt.fetch_failed, sent = False, 0
        while True:
            await self._loop.idle()
            self._attempt.check()
            unanswered = run.unanswered()
            # The peer counts the requests from the start of the step, also after a pause.
            for request in run.requests[sent:]:
                self._send(request, overlaps=self._is_concurrent or len(unanswered) > 1)
            sent = len(run.requests)
            if run.error or (run.task.done() and not unanswered):
                break
            if unanswered and "busy" not in unanswered[0].response:
                unanswered[0].outcome.set_result(unanswered[0].response)
            elif unanswered or not is_alone:
                self._busy.update([step] if unanswered else [])
                self._attempt.ask("pause", True)
                return
            else:
                self._loop.changed.clear()
                await self._loop.changed.wait()
        if not run.error:
            self._attempt.ask("done", run.result)
            self._attempt.fetch_failed = False
            await self._end(step, run.result)
        elif not is_alone and any(it.is_running() for it in self._loop.pending):
            # Reporting the error would end the attempt, and with it the other functions.
            self._busy.add(step)
            self._attempt.ask("pause", True)
        else:
            raise run.error

    def _start(self, step: _Operation) -> _StepRun:
        assert step.function and isinstance(step.outcome, asyncio.Future)
        step.run = run = _StepRun(step.function, step.context.copy())
        run.task.add_done_callback(lambda _: self._loop.changed.set())
        step.outcome.add_done_callback(lambda _: run.task.cancel())
        return run

    def _send(self, request: _Request, *, overlaps: bool) -> None:
        try:
            request.response = self._attempt.ask(
                "fetch", request.question, overlap=overlaps or None
            )
        except Error as error:
            request.response = {"raised": error}

    async def _end(self, it: _Operation, response: _Message) -> None:
        it.has_ended = True
        self._busy.clear()
        if isinstance(it.outcome, asyncio.TimerHandle):
            assert it.callback
            it.callback()
        elif not it.outcome.cancelled():
            it.outcome.set_result(response)


class Flow:
    """A workflow. Each attempt must await the same operations in the same order.

    Operations may overlap, through asyncio's tasks, `gather`, `wait`, `timeout` and the like.
    `time`, `key` and `caller` are as in `Db`.
    """

    def __init__(self, attempt: _Attempt, loop: _WorkflowLoop) -> None:
        self.time, self.key, self.caller = attempt.time, attempt.key, attempt.caller
        self._attempt = attempt
        self._loop = loop
        self._steps = 0
        self._instances: collections.Counter[str] = collections.Counter()

    @classmethod
    def _run(cls, attempt: _Attempt, handler: Callable[..., Any], data: object) -> None:
        loop = _WorkflowLoop(attempt)
        try:
            flow = cls(attempt, loop)
            loop.run_until_complete(_Scheduler(attempt, loop).run(lambda: handler(data, flow)))
        except BaseException as error:
            # This comes before the other tasks are cancelled, which would hide the cause.
            attempt.fail(error)
        finally:
            loop.shut_down()

    async def _operation(self, kind: str, question: object, **details: Any) -> _Message:
        if _in_step.get():
            raise _Misuse("within a step, only flow.fetch, flow.secret and flow.log are allowed")
        self._attempt.check()
        outcome: asyncio.Future[_Message] = self._loop.create_future()
        if kind == "step":
            details["instance"] = self._instances[str(question)]
            self._instances[str(question)] += 1
        # The handler may modify the data before the operation's turn.
        self._loop.add(_Operation(kind, _parse(_json(question)), outcome, **details))
        if "raised" in (response := await outcome):
            raise response["raised"]
        return response

    @_recording_misuse
    async def step(
        self,
        name: str,
        function: Callable[[], Any],
        *,
        attempts: int | None = None,
        delay: str | None = None,
        max_delay: str | None = None,
    ) -> Any:
        """Runs `function`, which may be async, until it succeeds once.

        The result is stored as JSON or bytes, and is returned in that form even on the first run.
        The `delay` between attempts (default "100ms") quadruples up to `max_delay` ("5m"). Raises
        `StepFailed` after `attempts` failures (8), or `Refused` as soon as `function` raises it.
        """
        return await self._step(name, function, False, attempts, delay, max_delay)

    async def _step(
        self,
        name: str,
        function: Callable[[], Any],
        is_transaction: bool,
        attempts: int | None = None,
        delay: str | None = None,
        max_delay: str | None = None,
    ) -> Any:
        if not callable(function):
            raise TypeError("a step requires a function")
        options = {"retry": _present(attempts=attempts, delay=delay, maxDelay=max_delay) or None}
        self._steps += 1
        response = await self._operation(
            "step", name, function=function, is_transaction=is_transaction, options=options
        )
        if "error" in response:
            detail, status = response["error"], response.get("status")
            if status:
                raise Refused(status, detail, response.get("index"))
            raise StepFailed(detail, name)
        return _unpack(response)

    @_recording_misuse
    async def transaction(
        self, function: Callable[[Db], Any], *, name: str | None = None, **retry: Any
    ) -> Any:
        """Runs `function` as a transactional step, passing it a `Db`. `retry` is as for `step`.

        Without a `name`, the names and strings in the function's code identify the step. Changing
        them fails workflows that have already completed the step.
        """
        name = name or f"transaction {_fingerprint(function)}"
        number = self._steps + 1
        return await self._step(
            name, lambda: Db(self._attempt, number)._run(function), True, **retry
        )

    @_recording_misuse
    def secret(self, name: str) -> str:
        """As `Db.secret`. This is not a step, and may be used anywhere in the workflow."""
        return str(self._attempt.ask("secret", name)["value"])

    @_recording_misuse
    async def fetch(
        self,
        url: str,
        *,
        method: str | None = None,
        headers: Mapping[str, str] | None = None,
        body: object = None,
    ) -> Response:
        """Sends an HTTP request via the peer, within a step. Defaults to POST if given a body."""
        if not (run := _in_step.get()):
            raise _Misuse("flow.fetch works only within flow.step")
        method = method or ("GET" if body is None else "POST")
        question = _present(url=url, method=method, headers=dict(headers) if headers else None)
        if body is not None:
            named = {name.lower(): value for name, value in (headers or {}).items()}
            plain = "text/plain; charset=utf-8" if isinstance(body, str) else None
            question |= _pack(body, named.get("content-type", plain))
        request = _Request(_parse(_json(question)), self._loop.create_future())
        run.requests.append(request)
        self._loop.changed.set()
        if "raised" in (response := await request.outcome):
            raise response["raised"]
        content = response["text"] if "text" in response else _unpack(response)
        return Response(response["status"], response.get("headers", {}), content)

    @_recording_misuse
    async def call(
        self,
        name: str,
        data: object = None,
        *,
        key: Key | None = None,
        content_type: str | None = None,
    ) -> Any:
        """Waits for "app@handler". Returns its reply, a list of several, or None.

        Raises `Error` with a `status` if that call fails.
        """
        response = await self._operation("call", _addressed(name, data, key, content_type))
        replies = [_unpack(reply) for reply in response["replies"]]
        return replies if len(replies) > 1 else next(iter(replies), None)

    @_recording_misuse
    async def sleep(self, duration: str) -> None:
        """Sleeps for a duration such as "3d", without holding a worker."""
        await self._operation("sleep", duration)

    @_recording_misuse
    async def finish(self, reply: object = None, *, content_type: str | None = None) -> None:
        """Responds to the caller while the workflow continues."""
        replies = [] if reply is None else [_parse(_json(_pack(reply, content_type)))]
        await self._operation("finish", True, options={"replies": replies})

    def log(self, *values: object) -> None:
        """Adds a line to `skein app log`."""
        self._attempt.add("log", _printable(*values))


class App:
    """The handlers of an app.

    Args:
        name: The name of the app.
        table: The table that call keys refer to.
        allow: What the app may use, such as `{"fetch": ["api.post.example"]}`.
        limits: Overrides for the default limits.
    """

    def __init__(
        self,
        name: str,
        table: str | None = None,
        allow: Mapping[str, Any] | None = None,
        limits: Mapping[str, Any] | None = None,
    ) -> None:
        self.name = name
        self._settings = _present(table=table, allow=allow, limits=limits)
        self._handlers: dict[str, Callable[..., Any]] = {}
        self._on: dict[str, list[str]] = {}

    @overload
    def handler(self, function: _Handler, /) -> _Handler: ...
    @overload
    def handler(self, /, *, on: str | Sequence[str] = ()) -> Callable[[_Handler], _Handler]: ...
    def handler(self, function: Any = None, /, *, on: str | Sequence[str] = ()) -> Any:
        """Registers a handler. `on` lists its event sources, such as "table orders"."""

        def add(function: _Handler) -> _Handler:
            if function.__name__ in self._handlers:
                raise ValueError(f"{self.name} already has a handler {function.__name__}")
            self._handlers[function.__name__] = function
            self._on[function.__name__] = [on] if isinstance(on, str) else list(on)
            return function

        return add if function is None else add(function)

    def serve(self, admin_url: str, token: str | None = None, threads: int = 4) -> None:
        """Deploys the manifest and handles calls until Ctrl-C. Retries while the peer is down.

        Args:
            admin_url: The admin port of a peer. For https, `SKEIN_CA` may name the cell's CA.
            token: The token of a user; by default the variable `SKEIN_TOKEN`.
            threads: The number of calls that run at the same time.

        Raises:
            Error: The peer rejects the manifest or the token, or no longer knows the app.
        """
        if threads < 1:
            raise ValueError("a worker needs at least one thread")
        token = token or os.environ.get("SKEIN_TOKEN")
        connections = [_Connection(admin_url, token, self.name) for _ in range(threads)]
        ended = threading.Event()
        failures: queue.Queue[Exception] = queue.Queue()

        def work(connection: _Connection) -> None:
            try:
                self._work(connection, ended)
            except Exception as error:
                failures.put(error)
            finally:
                connection.close()

        try:
            self._upload(connections[0])
            for connection in connections:
                threading.Thread(target=work, args=(connection,), daemon=True).start()
            while True:
                # On Windows, Ctrl-C does not end a wait without a timeout.
                with contextlib.suppress(queue.Empty):
                    raise failures.get(timeout=_PAUSE_SECONDS)
        except KeyboardInterrupt:
            pass
        finally:
            ended.set()
            for connection in connections:
                connection.interrupt()

    def _upload(self, connection: _Connection) -> None:
        workflows = [name for name, it in self._handlers.items() if inspect.iscoroutinefunction(it)]
        manifest = _json({**self._settings, "on": self._on, "workflows": workflows})
        while True:
            try:
                connection.request("PUT", "apps", manifest)
                return
            except OSError as error:
                _log.warning("%s; retrying", error)
                time.sleep(_PAUSE_SECONDS)

    def _work(self, connection: _Connection, ended: threading.Event) -> None:
        call, report, away = None, "", False
        while not ended.is_set():
            try:
                response = connection.request("POST", "work", report, call)
            except OSError as error:
                if not away and not ended.is_set():
                    _log.warning("%s; retrying", error)
                call, report, away = None, "", True
                ended.wait(_PAUSE_SECONDS)
                continue
            call, report, away = None, "", False
            if response.status == 200:
                if "Call" not in response.headers:
                    raise Error("the response is not a call; check that this is the admin port")
                attempt = _Attempt(connection, response)
                self._run(attempt, response)
                if not attempt.dropped:
                    call, report = attempt.id, attempt.report(attempt.outcome or {})
            elif response.status != 204:
                _log.warning("The peer dropped a call with status %s", response.problem())

    def _run(self, attempt: _Attempt, call: _HttpResponse) -> None:
        try:
            handler = self._handlers.get(call.headers["Handler"])
            if handler is None:
                raise LookupError(f"this worker has no handler {call.headers['Handler']}")
            data = _data(call)
            if inspect.iscoroutinefunction(handler):
                Flow._run(attempt, handler, data)
            else:
                attempt.succeed(Db(attempt, 0)._run(lambda db: handler(data, db)))
        except BaseException as error:
            attempt.fail(error)


def _data(call: _HttpResponse) -> Any:
    content_type = call.headers["Content-Type"]
    is_json = call.headers.get_content_type().endswith(("/json", "+json"))
    if not call.body and (is_json or content_type is None):
        return None
    return _parse(call.body) if is_json else _text_or_bytes(call.body, content_type)
