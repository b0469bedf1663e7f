"""Routing and repeats.

A request goes to the leader of its row, then to the cohort's other hosts, then to all other peers.
A write that may have been executed is repeated under the same ID. From then on only an answer that
is conclusive for that ID counts.
"""

from __future__ import annotations

import random
import re
from time import monotonic

from ..errors import Aborted, Error, Invalid, OutcomeUnknown, Refused, Unavailable
from .effects import Sleep, Steps
from .hashing import new_id
from .http import Answer, Call, Verdict
from .peers import Fault, Peers
from .values import Written

_random = random.SystemRandom()


class Backoff:
    """Pauses that double, each shortened by a random part of up to a half."""

    def __init__(self, first: float = 0.02, longest: float = 0.5) -> None:
        self._next, self._longest = first, longest

    def next(self) -> float:
        pause, self._next = self._next, min(2 * self._next, self._longest)
        return pause * _random.uniform(0.5, 1)


def run(
    peers: Peers,
    call: Call,
    row: int | None,
    deadline: float,
    id: str | None = None,
    ambiguous: bool = False,
) -> Steps[Answer]:
    """Sends a request until there is a final answer, and returns it whatever its status.

    `row` is the hash of a row. `id` marks a write, and `ambiguous` one that may have been sent.
    """
    begun, tried, last, backoff = monotonic(), 0, "the time was up", Backoff()

    def give_up() -> Error:
        if id is not None and ambiguous:
            return OutcomeUnknown(id, last)
        spent = f"{monotonic() - begun:.1f} s and {tried} attempts"
        return Unavailable(f"no peer served the request in {spent}: {last}")

    while monotonic() < deadline:
        if peers.topology.addresses:
            yield from peers.refresh(deadline)
        asked, refusal, hope = 0.0, None, False
        for address in peers.order(peers.holders(row)):
            now = monotonic()
            if deadline <= now:
                raise give_up()
            tried += 1
            until = min(deadline, now + peers.settings.attempt_timeout)
            try:
                answer = yield from peers.fetch(address, call, until)
            except Fault as fault:
                # A connection that the deadline cuts short says less than an earlier failure.
                if fault.sent or tried == 1 or monotonic() < deadline:
                    last = str(fault)
                ambiguous = ambiguous or fault.sent
                refusal, hope = fault.refusal or refusal, hope or not fault.refusal
            else:
                peers.saw(answer)
                verdict = answer.verdict()
                if verdict is Verdict.SETTLED:
                    return answer
                if verdict is Verdict.FINAL and (id is None or not ambiguous):
                    return answer
                last, hope = f"{address}: {answer.refusal()}", True
                if verdict is Verdict.FINAL:
                    assert id is not None
                    if settled := (yield from _settle(peers, id, answer, row, deadline)):
                        return settled
                    raise give_up()
                if verdict is Verdict.AMBIGUOUS:
                    ambiguous = True
                else:
                    asked = max(asked, answer.pause())
            peers.suspect()
        # A peer that is down may still turn out to be of this cell, but it accepts no other token.
        if refusal and (not hope or isinstance(refusal, Refused) and refusal.status == 401):
            if id is None or not ambiguous:
                raise refusal
            if isinstance(refusal, Refused):
                raise give_up()
        yield Sleep(min(max(asked, backoff.next()), deadline - monotonic()))
    raise give_up()


def _status_call(id: str) -> Call:
    return Call("GET", "/tx-status", f"transaction-id: {id}\r\n")


def _settle(
    peers: Peers, id: str, refusal: Answer, row: int | None, deadline: float
) -> Steps[Answer | None]:
    """Asks whether an earlier attempt was executed. The question aborts an undecided one."""
    try:
        answer = yield from run(peers, _status_call(id), row, deadline)
    except Error:
        return None
    if answer.status == 200:
        return answer._replace(body=b"")
    return refusal if answer.refusal().kind == "transaction-aborted" else None


def check_id(id: object) -> str:
    """Accepts text and `uuid.UUID`."""
    text = str(id)
    if not re.fullmatch(r"[0-9a-fA-F](-?[0-9a-fA-F]){0,511}", text):
        raise Invalid("id", f"{text!r} is neither a UUID nor a hexadecimal number")
    return text


def written(answer: Answer, id: str) -> Written:
    """The result of a write whose answer is a success."""
    time = answer.number("value-txclock")
    if time is None:
        raise OutcomeUnknown(id, "the answer has no Value-TxClock")
    return Written(time, id)


def write(
    peers: Peers, call: Call, row: int | None, deadline: float, given: str | None = None
) -> Steps[tuple[Written, bytes]]:
    """Writes at most once. Also returns the body of the answer."""
    backoff = Backoff()
    while True:
        id = new_id(row) if given is None else given
        named = Call(call.method, call.path, f"{call.headers}transaction-id: {id}\r\n", call.body)
        answer = yield from run(peers, named, row, deadline, id, ambiguous=given is not None)
        if 200 <= answer.status < 300:
            return written(answer, id), answer.body
        error, pause = answer.error(id), backoff.next()
        # The cohorts aborted the ID. Only this client knows it, so a new one is safe.
        if not isinstance(error, Aborted) or given is not None or deadline <= monotonic() + pause:
            raise error
        yield Sleep(pause)


def outcome(peers: Peers, id: object, deadline: float) -> Steps[int | None]:
    answer = yield from run(peers, _status_call(check_id(id)), None, deadline)
    if answer.status == 200:
        return answer.time("value-txclock")
    if answer.refusal().kind == "transaction-aborted":
        return None
    raise answer.error()


def hello(peers: Peers, deadline: float) -> Steps[None]:
    answer = yield from run(peers, Call("GET", "/flock"), None, deadline)
    if answer.status != 200:
        raise answer.error()
