"""Requests to the admin port, which is discovered in the same way as by the command line.

An `OPTIONS` request without a token returns the number of a server's other port. Behind a port
mapping, that number may belong to an unrelated server, so a second request verifies that both ports
lead to the same process. The host name and the scheme never change.
"""

from __future__ import annotations

import re
from time import monotonic

from ..errors import OutcomeUnknown, Unavailable
from .effects import Link, Send, Sleep, Steps
from .http import Call, HttpResponse, Reader, Verdict
from .peers import Fault, Peers
from .requests import Backoff
from .settings import parse_address


def _probe(peers: Peers, address: str, until: float) -> Steps[dict[str, str]]:
    """Returns the fields of the `Skein-Ports` header, or none if the request fails."""
    try:
        link: Link = yield peers.connect(address, until)
        try:
            yield Send(link, Call("OPTIONS", "/health/live").message(f"host: {address}\r\n"), until)
            response = yield from Reader(link).head(until)
        finally:
            link.close()
    except ConnectionError:
        return {}
    return dict(re.findall(r"(\w+)=(\w+)", response.headers.get("skein-ports", "")))


def _discover(peers: Peers, address: str, until: float) -> Steps[str]:
    ports = yield from _probe(peers, address, until)
    if ports.get("role") == "admin":
        return address
    for port in dict.fromkeys(ports[it] for it in ("advertised", "other") if it in ports):
        if candidate := parse_address(f"{address.rpartition(':')[0]}:{port}"):
            found = yield from _probe(peers, candidate[0], until)
            if found.get("role") == "admin" and found.get("instance") == ports.get("instance", ""):
                return candidate[0]
    raise Fault(f"cannot reach the admin port of {address}; behind a proxy, set admin_url", False)


class Admin:
    """Sends the requests of one schema change. They must be safe to retry."""

    def __init__(self, peers: Peers, deadline: float) -> None:
        self.deadline = deadline
        self.ambiguous = False
        """Whether an attempt without a conclusive response may have changed the schema."""
        self._peers = peers
        admin = peers.settings.admin
        self._ports = {admin: admin} if admin else {}
        self._servers = [admin] if admin else peers.order(list(peers.settings.contacts))

    def _attempt(self, server: str, call: Call) -> Steps[HttpResponse]:
        until = min(self.deadline, monotonic() + self._peers.settings.attempt_timeout)
        if server not in self._ports:
            self._ports[server] = yield from _discover(self._peers, server, until)
        return (yield from self._peers.fetch(self._ports[server], call, until))

    def send(self, call: Call, tolerated: str | None = None) -> Steps[HttpResponse]:
        """Returns a successful response, or an error response of the `tolerated` kind."""
        last, backoff, is_change = "", Backoff(), call.method != "GET"
        while monotonic() < self.deadline:
            try:
                response = yield from self._attempt(self._servers[0], call)
            except Fault as fault:
                if not last or monotonic() < self.deadline:
                    last = str(fault)
                # If an address now belongs to another cell, the other peers may still serve.
                is_final = fault.refusal and len(self._servers) == 1
                refusal = fault.refusal if is_final else None
                if fault.refusal and not is_final:
                    del self._servers[0]
                self.ambiguous |= is_change and fault.sent
            else:
                if response.status < 300 or response.refusal().kind == tolerated:
                    return response
                refusal = response.refusal()
                last = str(refusal)
                if response.verdict() in (Verdict.NOT_DONE, Verdict.AMBIGUOUS):
                    # A change has several steps, so even a 503 may follow a completed step.
                    self.ambiguous |= is_change and 500 <= response.status
                    refusal = None
            if refusal and not self.ambiguous:
                raise refusal
            if refusal:
                break
            self._servers.append(self._servers.pop(0))
            yield Sleep(min(backoff.next(), self.deadline - monotonic()))
        last = last or "timed out"
        if self.ambiguous:
            raise OutcomeUnknown("", last, "the schema change", "check with `skein table list`")
        raise Unavailable(f"no admin port served the request: {last}")
