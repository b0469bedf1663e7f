"""App calls. All attempts share one transaction ID, so the handler takes effect at most once."""

from __future__ import annotations

from time import monotonic
from typing import Any

from ..errors import Error, Invalid, OutcomeUnknown
from . import requests
from .effects import Sleep, Steps
from .hashing import new_id
from .http import Call, HttpResponse
from .peers import Peers
from .values import JSON, Blob, Key, decode, encode, key_bytes, quote

# The errors that describe the result of a run, as opposed to a failure to fetch that result.
_RESULTS = ("app-refused", "app-failed", "run-failed", "too-large", "bad-request")


def _segment(what: str, name: Key) -> str:
    if not isinstance(name, Key) or not name:
        raise Invalid(what, f"expected a non-empty string, but got {name!r}")
    return quote(key_bytes(name))


def _await_run(
    peers: Peers, root: str, running: HttpResponse, id: str, deadline: float
) -> Steps[HttpResponse]:
    """Long-polls a run that has outlasted the server's request timeout."""
    run = running.headers["location"].partition("run=")[2]
    wait = min(int(peers.settings.attempt_timeout / 2), 30)
    call = Call("GET", f"{root}?run={run}&wait={wait}")
    while True:
        try:
            response = yield from requests.run(peers, call, None, deadline, is_app=True)
        except Error as why:
            # The deadline interrupts a poll even if the peer is healthy.
            cause = why if monotonic() < deadline else f"last status: {running.refusal().detail}"
            raise OutcomeUnknown(id, f"run {run} may still be running ({cause})") from None
        if 300 <= response.status and response.refusal().kind not in _RESULTS:
            raise OutcomeUnknown(id, str(response.refusal()))
        if response.status != 202:
            return response
        yield Sleep(min(0.05, deadline - monotonic()))


def call(
    peers: Peers,
    app: str,
    handler: str,
    argument: object,
    key: Key | None,
    given: object,
    deadline: float,
) -> Steps[Any]:
    root = f"/{_segment('app', app)}@"
    path = root + _segment("handler", handler) + ("" if key is None else f"/{_segment('key', key)}")
    raw, id = encode(argument), new_id() if given is None else requests.check_id(given)
    headers = f"content-type: {raw.content_type}\r\ntransaction-id: {id}\r\n"
    request = Call("POST", path, headers, raw.data)
    try:
        response = yield from requests.run(
            peers, request, None, deadline, id, ambiguous=given is not None, is_app=True
        )
        if response.status == 504:
            response = yield from _await_run(peers, root, response, id, deadline)
    except OutcomeUnknown as unknown:
        advice = f"repeat the call with id={id!r}"
        raise OutcomeUnknown(id, unknown.last, f"the call to {app}@{handler}", advice) from None
    if response.status == 204:
        return None
    if response.status != 200:
        raise response.error(id)
    return decode(Blob(response.body, response.headers.get("content-type", JSON)))
