"""Tokens, TLS and the identity of the cell."""

import pickle
import subprocess

import pytest
from cell import SKEIN, Peer, eventually
from shells import Proxy, done, in_both, listed, transact

import skeindb


@pytest.fixture
def start(tmp_path):
    peers = []

    def start(*flags):
        peers.append(Peer(tmp_path / f"db{len(peers)}", "--solo", *flags))
        return peers[-1]

    yield start
    for peer in peers:
        peer.kill()


@in_both
async def test_a_token_revoked_between_two_attempts_leaves_the_outcome_unknown(connect, start):
    peer = start()
    admin = peer.command("user", "add", "boss", "--grant", "all")
    token = peer.command("user", "add", "web", "--grant", "read *; write *", token=admin)

    def cut(request, _):
        if request.startswith(b"PUT"):
            peer.command("user", "revoke", "web", token=admin)
            return 0

    with pytest.raises(skeindb.Refused, match="401"):
        await connect(peer.http)
    db = await connect(Proxy(peer.http, cut).http, token=token)
    with pytest.raises(skeindb.OutcomeUnknown):
        await done(db.table(1).put("a", 1))
    with pytest.raises(skeindb.Refused, match="401"):
        await done(db.table(1).put("b", 1))
    rows = skeindb.connect(peer.http, token=admin).table(1).scan()
    assert [(row.key, row.author) for row in rows] == [("a", "web")]


@in_both
async def test_tls_needs_the_cells_ca_and_the_right_name(connect, start, tmp_path, monkeypatch):
    for arguments in ["ca", "."], ["peer", "1", "--name", "127.0.0.1"]:
        subprocess.run([SKEIN, "cert", *arguments], cwd=tmp_path, check=True, capture_output=True)
    cert, key = (next(tmp_path.glob(f"peer-*.{it}")) for it in ("pem", "key"))
    peer = start("--http-tls-cert", cert, "--http-tls-key", key)
    monkeypatch.setenv("SKEIN_TOKEN", peer.command("user", "add", "web", "--grant", "all"))
    with pytest.raises(skeindb.Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
        await connect(f"https://{peer.http}", timeout=1)
    monkeypatch.setenv("SKEIN_CA", str(tmp_path / "ca.pem"))
    with pytest.raises(skeindb.Unavailable, match="mismatch"):
        await connect(f"https://{peer.http.replace('127.0.0.1', 'localhost')}", timeout=1)
    table = await done((await connect(f"https://{peer.http}")).create_table("secure"))
    await done(table.put("a", "x" * 300_000))
    assert [(len(it.value), it.author) for it in await listed(table.scan())] == [(300_000, "web")]


@in_both
async def test_no_row_goes_to_another_cell_at_the_same_address(connect, start):
    first, second = start(), start()
    proxy = Proxy(first.http, lambda *_: None)
    db = await connect(proxy.http)
    await done(db.table(1).put("a", 1))
    with pytest.raises(skeindb.WrongCell):
        await done((await connect(first.http, admin_url=second.admin)).create_table("astray"))
    db.close()
    proxy.target = second.http
    with pytest.raises(skeindb.WrongCell):
        await done(db.table(1).put("a", 2))
    assert not eventually(lambda: skeindb.connect(second.http).table(1).get("a")).exists


def test_the_admin_port_serves_as_a_contact_too(solo):
    with skeindb.connect(solo.admin) as db:
        table = db.create_table("through_admin")
        table.put("a", 1)
        assert table.get("a").value == 1


def test_a_pickled_part_uses_the_token_of_the_process_that_reads_it(start, monkeypatch):
    peer = start()
    token = peer.command("user", "add", "boss", "--grant", "all")
    table = skeindb.connect(peer.http, token=token).table(1)
    table.put("a", 1)
    [part] = table.scan().parts()
    assert token.encode() not in (pickled := pickle.dumps(part)) and token not in repr(part)
    with pytest.raises(skeindb.Refused, match="set SKEIN_TOKEN on each worker"):
        pickle.loads(pickled).open()
    monkeypatch.setenv("SKEIN_TOKEN", token)
    assert [row.key for row in pickle.loads(pickled).open()] == ["a"]


def test_a_frame_removes_no_field_that_its_writer_cannot_read(start):
    pa = pytest.importorskip("pyarrow")
    peer = start()
    peer.create_table("users")
    admin = peer.command("user", "add", "boss", "--grant", "all")
    token = peer.command("user", "add", "loader", "--grant", "write users", token=admin)
    users, loader = (skeindb.connect(peer.http, token=it).table("users") for it in (admin, token))
    users.put("b", {"n": 1, "totp": "x"})
    for _ in range(2):
        assert loader.write_frame(pa.table({"key": ["a"], "n": [2]}), job="new") == 1
    frame = pa.table({"key": ["b", "c"], "n": [2.5, 2.5]})
    with pytest.raises(skeindb.Refused, match="replace=True"):
        loader.write_frame(frame)
    assert users.get("b").value == {"n": 1, "totp": "x"}
    loader.write_frame(frame, replace=True)
    assert [it.value for it in users.scan()] == [{"n": 2}, {"n": 2.5}, {"n": 2.5}]


@in_both
async def test_a_token_for_one_prefix_reads_and_holds_its_ranges(connect, start):
    peer = start()
    peer.create_table("tickets", partition="/", index={"status": "/status"})
    grant = 'read tickets/"acme/"; write tickets/"acme/"'
    admin = peer.command("user", "add", "boss", "--grant", "all")
    db = await connect(
        peer.http, token=peer.command("user", "add", "a", "--grant", grant, token=admin)
    )
    tickets = db.table("tickets")

    async def read(tx):
        count = await done(tx.count(tickets, prefix="acme/"))
        return count + len(await listed(tx.query(tickets, "status", "open", prefix="acme/")))

    async def write(tx):
        tx.put(tickets, "acme/1", {"status": "open", "others": await read(tx)})

    await transact(db, write)
    assert await transact(db, read) == 2
    assert len(await listed(tickets.scan(prefix="acme/"))) == 1
    (await done(tickets.watch(prefix="acme/"))).close()
