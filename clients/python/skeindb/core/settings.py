"""The settings of a client. They can be pickled for other processes, except for the token."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ..errors import Invalid
from .values import header_text

if TYPE_CHECKING:
    from ssl import SSLContext

_ADDRESS = re.compile(r"(?:(https?)://)?([\w.-]{1,253}|\[[\w:.]+\]|(?=:))(?::(\d{1,5}))?/?", re.A)


def parse_address(text: str) -> tuple[str, bool] | None:
    """Returns `host:port` and whether it uses TLS, or `None` for an invalid address."""
    found = _ADDRESS.fullmatch(text)
    if not found or re.search(r"^\.|\.\.|[^.]{64}", found[2]):
        return None
    is_tls = found[1] == "https"
    port = int(found[3] or (443 if is_tls else 80))
    return (f"{found[2] or 'localhost'}:{port}", is_tls) if 0 < port < 65536 else None


def _token(given: str | None) -> str | None:
    token = os.environ.get("SKEIN_TOKEN") if given is None else given
    return header_text("token", token.strip()) if token else None


@dataclass(frozen=True)
class Settings:
    contacts: tuple[str, ...]
    is_tls: bool
    token: str | None = field(repr=False)
    ca: str | None
    cell: int | None
    timeout: float
    attempt_timeout: float
    cache_bytes: int
    admin: str | None

    def __getstate__(self) -> dict[str, Any]:
        # Engines store pickled tasks on disk, and send them over unencrypted connections.
        return {**self.__dict__, "token": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state, token=_token(None))

    def tls(self) -> SSLContext | None:
        if not self.is_tls:
            return None
        import ssl

        try:
            context = ssl.create_default_context(cafile=self.ca)
        except OSError as why:
            raise Invalid("ca", f"cannot read certificates from {self.ca}: {why}") from None
        # Python 3.13 began to demand optional extensions, which other clients of a cell do not.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context


def settings(
    contacts: str | Iterable[str],
    token: str | None,
    ca: str | os.PathLike[str] | None,
    cell: int | None,
    timeout: float,
    attempt_timeout: float,
    cache_bytes: int,
    admin_url: str | None,
) -> Settings:
    addresses = []
    for text in contacts.split(",") if isinstance(contacts, str) else contacts:
        address = parse_address(text.strip())
        if address is None:
            raise Invalid("contacts", f"{text!r} is not an address such as localhost:7070")
        addresses.append(address)
    if not addresses:
        raise Invalid("contacts", "the address of at least one peer is required")
    if len({is_tls for _, is_tls in addresses}) != 1:
        raise Invalid("contacts", "some start with https:// and others do not; use one form")
    admin = None if admin_url is None else parse_address(admin_url)
    if admin_url is not None and admin is None:
        raise Invalid("admin_url", f"{admin_url!r} is not an address such as localhost:9990")
    if admin and admin[1] != addresses[0][1]:
        raise Invalid("admin_url", "it must start with https:// if and only if the contacts do")
    for what, seconds in ("timeout", timeout), ("attempt_timeout", attempt_timeout):
        if not 0 < seconds:
            raise Invalid(what, "it must be greater than zero")
    ca = os.environ.get("SKEIN_CA") if ca is None else ca
    return Settings(
        contacts=tuple(address for address, _ in addresses),
        is_tls=addresses[0][1],
        token=_token(token),
        ca=os.fspath(ca) if ca else None,
        cell=cell,
        timeout=timeout,
        attempt_timeout=min(attempt_timeout, 86_400),
        cache_bytes=cache_bytes,
        admin=admin[0] if admin else None,
    )
