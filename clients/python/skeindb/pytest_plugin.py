"""Fixtures that pytest loads automatically when this package is installed."""

from collections.abc import Iterator

import pytest

from .sync import Client, connect
from .testing import Server


@pytest.fixture
def skein_server() -> Iterator[Server]:
    """An empty Skein server for one test. Its address is `skein_server.url`."""
    with Server() as server:
        yield server


@pytest.fixture
def skein_db(skein_server: Server) -> Iterator[Client]:
    """A blocking client that is connected to `skein_server`."""
    with connect(skein_server.url, token="") as client:
        yield client
