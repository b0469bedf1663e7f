import itertools
import os

import pytest
from cell import SKEIN, Peer, eventually, spread

import skeindb

for name in "SKEIN_TOKEN", "SKEIN_CA":
    os.environ.pop(name, None)
os.environ["SKEIN"] = SKEIN

_tables = itertools.count(0x100)


@pytest.fixture(scope="session")
def solo(tmp_path_factory):
    peer = Peer(tmp_path_factory.mktemp("solo") / "db", "--solo")
    yield peer
    peer.kill()


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    """A cell of three peers and two cohorts."""
    folder, peers = tmp_path_factory.mktemp("three"), []
    try:
        for host in "123":
            hail = ["--hail", f"1={peers[0].peer}"] if peers else []
            peers.append(Peer(folder / host, "--cell", "0xCE11", "--host", host, "--open", *hail))
        eventually(lambda: spread(peers[0], 2))
        yield peers
    finally:
        for peer in peers:
            peer.kill()


@pytest.fixture
def db(solo):
    with skeindb.connect(solo.http) as client:
        yield client


@pytest.fixture
def table(db):
    """An empty table."""
    return db.table(next(_tables))
