"""Creating and dropping tables and indexes."""

import asyncio
from datetime import timedelta
from uuid import uuid4

import pytest
from cell import Peer, eventually
from shells import Proxy, done, in_both, lose_first

import skeindb


@pytest.fixture
def name():
    return f"t{uuid4().hex}"


@in_both
async def test_a_table_is_created_with_its_settings_and_dropped(connect, solo, name):
    db = await connect(solo.http)
    settings = dict(indexes={"city": "/at/city"}, unique=["email", "nick"], ttl="1h", retain="1w")
    table = await done(db.create_table(name, **settings))
    await done(table.put("a", {"at": {"city": "Oslo"}, "email": "a", "nick": "a"}))
    row = await done(table.query("city", "Oslo").first())
    assert row.expires - row.time == 3600_000_000
    with pytest.raises(skeindb.Duplicate) as duplicate:
        await done(table.put("b", {"email": "b", "nick": "a"}))
    assert duplicate.value.index == "nick"

    with pytest.raises(skeindb.Refused, match="table-exists"):
        await done(db.create_table(name, **settings))
    with pytest.raises(skeindb.SchemaMismatch) as mismatch:
        await done(db.create_table(name, unique=["city"], ttl="1h idle", exist_ok=True))
    differences = {"unique city": (None, "/city"), "expire": ("1h", "1h idle")}
    assert mismatch.value.differences == differences
    settings.update(ttl=3600, retain=timedelta(days=7))
    await done(db.create_table(name, **settings, exist_ok=True))

    assert [await done(db.drop_table(name)) for _ in range(2)] == [True, False]
    for call in lambda: table.get("a"), lambda: table.drop_index("n"):
        with pytest.raises(skeindb.Refused, match="table-not-found"):
            await done(call())
    await done(db.create_table(name, ttl=60))
    assert not await done(table.get("a"))


@in_both
async def test_an_index_covers_existing_rows_and_is_never_redefined(connect, solo, name):
    table = await done((await connect(solo.http)).create_table(name))
    await done(table.put("a", {"n": 1}))
    for _ in range(2):
        await done(table.create_index("n"))
    for other in {"pointer": "/m"}, {"unique": True}:
        with pytest.raises(skeindb.SchemaMismatch):
            await done(table.create_index("n", **other))
    assert (await done(table.query("n", 1).first())).key == "a"
    assert [await done(table.drop_index("n")) for _ in range(2)] == [True, False]
    with pytest.raises(skeindb.Refused, match="index-not-found"):
        await done(table.query("n").first())


def test_duplicates_that_block_a_unique_index_are_reported(db, name):
    table = db.create_table(name)
    db.commit(skeindb.Batch().put(table, "a", {"n": 1}).put(table, "b", {"n": 1}))
    with pytest.raises(skeindb.IndexNotReady, match='"a" and "b"') as raised:
        table.create_index("n", unique=True)
    assert (raised.value.index, raised.value.blocked) == ("n", True)
    table.delete("b")
    eventually(lambda: table.create_index("n", unique=True))
    assert [row.key for row in table.query("n")] == ["a"]


def test_invalid_settings_create_nothing(db, name):
    for settings in {"unique": "email"}, {"ttl": -1}, {"model": set}, {"indexes": [1]}:
        with pytest.raises(skeindb.Invalid):
            db.create_table(name, **settings)
    for settings in {"ttl": "soon"}, {"indexes": {"a": "a"}}, {"indexes": ["a"], "unique": ["a"]}:
        with pytest.raises(skeindb.Refused, match="invalid-schema"):
            db.create_table(name, **settings)
    assert db.create_table(name).count() == 0


def test_exactly_one_of_several_concurrent_creations_succeeds(solo, name):
    async def race():
        async with await skeindb.aio.connect(solo.http) as db:
            calls = [db.create_table(name) for _ in range(4)]
            return await asyncio.gather(*calls, return_exceptions=True)

    assert sorted(type(it).__name__ for it in asyncio.run(race())) == ["Refused"] * 3 + ["Table"]


def test_retries_recognise_their_own_table_and_spare_its_successor(solo, db, name):
    proxy = Proxy(solo.admin, lose_first(b"PUT"))
    client = skeindb.connect(solo.http, admin_url=proxy.http)
    client.create_table(name, unique=["n"])
    assert proxy.cut.lost
    proxy.cut = lose_first(b"DELETE", lambda: db.create_table(name).put("new", 1))
    assert client.drop_table(name)
    assert db.table(name).get("new")
    proxy.cut = lambda request, _: 0 if request.startswith(b"DELETE") else None
    with pytest.raises(skeindb.OutcomeUnknown, match="schema change"):
        client.within(2).drop_table(name)


def test_the_token_is_not_sent_to_an_unrelated_admin_port(solo, tmp_path, request):
    seen = []
    unrelated = Proxy(solo.admin, lambda request, _: seen.append(request))
    peer = Peer(tmp_path / "db", "--solo", "--advertise-admin-addr", unrelated.http)
    request.addfinalizer(peer.kill)
    boss = peer.command("user", "add", "boss", "--grant", "all")
    token = peer.command("user", "add", "web", "--grant", "schema; observe", token=boss)
    skeindb.connect(peer.http, token=token).create_table("a", unique=["n"])
    assert seen and all(it.startswith(b"OPTIONS") and token.encode() not in it for it in seen)
    with pytest.raises(skeindb.Invalid, match="https"):
        skeindb.connect(f"https://{peer.http}", admin_url=peer.admin)
