"""Rows, batches, transactions and scans on one real peer."""

import asyncio
import pickle
import time
import uuid
from datetime import timedelta

import pytest
from shells import Proxy, done, each, in_both, listed, transact

import skeindb
from skeindb import Batch, Blob

VALUES = [0, None, "ø\n", {"a": [1.5, 2**70]}, b"\0\xff", b"", Blob(b"\x89", "image/png")]
KEYS = ["", "a/b c+&=%", "🧶", b"\xff\0", ',"value":', "..", "z"]


@in_both
async def test_keys_and_values_come_back_as_they_were_written(connect, solo, table):
    db = await connect(solo.http)
    one, many = db.table(table._id), db.table(table._id + (1 << 40))
    batch = Batch()
    for key, value in zip(KEYS, VALUES, strict=True):
        written = await done(one.put(key, value))
        row = await done(one.get(key))
        assert (row.value, row.exists, row.time) == (value, True, written.time)
        batch.put(many, key, value)
    await done(db.commit(batch))
    rows = await done(many.get_many([*KEYS, "missing"]))
    assert [(it.value, it.exists) for it in rows] == [(it, True) for it in VALUES] + [(None, False)]
    scanned = await listed(many.scan())
    raw_keys = [key if isinstance(key, bytes) else key.encode() for key in KEYS]
    assert {it.raw_key: it.value for it in scanned} == dict(zip(raw_keys, VALUES, strict=True))
    for it in scanned:
        assert isinstance(it.key, str) and (await done(one.get(it.key))).value == it.value
    assert [bool(row) for row in rows] == [True] * len(KEYS) + [False]
    assert not await done(one.get("missing"))
    large = bytes(range(256)) * 16_000
    await done(one.put("large", large))
    assert (await done(one.get("large"))).value == large
    assert [it.value for it in await listed(one.scan(prefix="l"))] == [large]


@in_both
async def test_conditions_history_and_outcomes(connect, solo, table):
    db = await connect(solo.http)
    table = db.table(table._id)
    missing = await done(table.get("a"))
    first = await done(table.put("a", 1, unchanged=missing))
    for stale in (
        lambda: table.put("a", 2, unchanged=missing),
        lambda: table.delete("a", unchanged=missing),
        lambda: db.commit(Batch().put(table, "b", 1).hold(table, "a", unchanged=missing)),
    ):
        with pytest.raises(skeindb.Stale) as raised:
            await done(stale())
        assert raised.value.latest == first.time
    with pytest.raises(skeindb.Collision):
        await done(table.create("a", 2))
    await done(table.delete("a", unchanged=await done(table.get("a"))))
    assert (await done(table.get("a", at=first.time))).value == 1
    assert (await done(table.get_many(["a"], at=first.time)))[0].value == 1
    history = await listed(table.history("a"))
    with pytest.raises(skeindb.Stale):
        await done(table.put("a", 2, unchanged=history[-1]))
    assert [(it.value, it.deleted) for it in history] == [(None, True), (1, False)]
    with pytest.raises(skeindb.HistoryGone) as gone:
        await done(table.get("a", at=1))
    assert 1 < gone.value.oldest <= first.time
    assert await done(db.outcome(first.id)) == first.time
    id, batch = uuid.uuid4(), Batch().add(table, "n", 5)
    assert await done(db.commit(batch, id=id)) == await done(db.commit(batch, id=id))
    assert (await done(table.get("n"))).value == 5
    assert await done(db.outcome(id := uuid.uuid4())) is None
    with pytest.raises(skeindb.Aborted):
        await done(db.commit(batch, id=id))


@in_both
async def test_the_cell_changes_parts_of_values(connect, solo, table):
    db = await connect(solo.http)
    table = db.table(table._id)
    assert await done(table.add("n", 5)) == 5
    with pytest.raises(skeindb.ChangeRefused):
        await done(table.add("n", -6, min=0))
    with pytest.raises(skeindb.Refused, match="no value to patch"):
        await done(table.add("o", at="/left"))
    await done(db.commit(Batch().add(table, "p", at="/left", create=True)))
    await done(table.patch("o", {"left": 3, "x": 1}, create=True))
    assert await done(table.add("o", -1, at="/left")) == 2
    await done(table.patch("o", [{"op": "remove", "path": "/x"}]))
    await done(table.append("log", b"ab"))
    batch = Batch().add(table, "n", 1, max=6).patch(table, "o", {"y": 1}).append(table, "log", b"c")
    await done(db.commit(batch))
    rows = await done(table.get_many(["n", "o", "log"]))
    assert [row.value for row in rows] == [6, {"left": 2, "y": 1}, b"abc"]


def test_values_expire(db, table):
    table.put("a", 1, expires=1)
    table.add("b", expires=timedelta(milliseconds=10))
    db.transact(lambda tx: tx.put(table, "c", 1, expires="1s"))
    db.commit(Batch().create(table, "d", 1, expires="30m"))
    time.sleep(1.2)
    assert [row.key for row in table.scan()] == ["d"]


def test_scans_and_watches_show_ttls_and_stored_nulls(table):
    first = table.put("a", None, expires="60 idle").time
    table.delete("a")
    expected = [(False, first + 90_000_000, 60), (True, None, None)]
    assert [(it.deleted, it.expires, it.idle) for it in table.history("a")] == expected[::-1]
    with table.watch(since=0) as watch:
        assert [(it.deleted, it.expires, it.idle) for it in (next(watch), next(watch))] == expected


def test_a_transaction_keeps_the_ttl_of_its_own_earlier_write(db, table):
    def write_twice(tx):
        tx.put(table, "a", 1, expires="1h")
        tx.put(table, "a", 2, expires="keep")
        tx.delete(table, "b")
        tx.put(table, "b", 2, expires="1h if-new")

    table.put("b", 1, expires="10m")
    db.transact(write_twice)
    assert [it.expires - it.time for it in table.scan()] == [3600_000_000] * 2


def test_bad_arguments_are_named_and_change_nothing(db, table):
    smuggled = Blob(b'1},{"table":"1","key":"x","op":"delete"', "application/json")
    for what, call in [
        ("key", lambda: table.put(7, 1)),
        ("key", lambda: table.put("k" * 20_000, 1)),
        ("value", lambda: table.put("a", float("nan"))),
        ("value", lambda: table.put("a", {1, 2})),
        ("value", lambda: Batch().put(table, "a", smuggled)),
        ("content type", lambda: table.put("a", Blob(b"", "a/b\r\nx: y"))),
        ("expires", lambda: table.put("a", 1, expires="1\r\nx: y")),
        ("by", lambda: table.add("a", 1.5)),
        ("at", lambda: table.get("a", at=time.time())),
        ("keys", lambda: table.get_many("abc")),
        ("key", lambda: table.put("\udcc3\udca9", 1)),
        ("limit", lambda: table.scan(limit=1, slices=2)),
        ("limit", lambda: table.query("n", limit=-1)),
        ("slices", lambda: table.scan(slices=3)),
        ("table", lambda: db.transact(lambda tx: tx.get("stock", "a"))),
        ("batch", lambda: db.commit(Batch())),
        ("id", lambda: db.outcome("no id")),
        ("contacts", lambda: skeindb.connect("a b")),
        ("contacts", lambda: skeindb.connect("https://a:1,b:1")),
        ("ca", lambda: skeindb.connect("https://a:1", ca="/no/file")),
    ]:
        with pytest.raises(skeindb.Invalid) as raised:
            call()
        assert raised.value.what == what
    assert table.count() == 0
    with pytest.raises(skeindb.Refused, match="table-not-found") as raised:
        db.table("nowhere").get("a")
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (str(copy), copy.kind) == (str(raised.value), "table-not-found")


@in_both
async def test_a_conflict_runs_the_function_again_and_an_error_writes_nothing(connect, solo, table):
    db, other, runs = await connect(solo.http, cache_bytes=1 << 20), table, []
    table = db.table(table._id)
    await done(table.put("a", 1))
    other.put("a", 10)

    async def double(tx):
        runs.append((await done(tx.get(table, "a"))).value)
        tx.put(table, "a", 2 * runs[-1])

    await transact(db, double, max_age=60)
    assert (runs, other.get("a").value) == ([1, 10], 20), "the first run reads the cache"

    async def fail(tx):
        tx.put(table, "a", 0)
        raise KeyError

    with pytest.raises(KeyError):
        await transact(db, fail)
    assert other.get("a").value == 20


def test_the_cache_saves_bytes_and_is_never_out_of_date(solo, table):
    replies = []
    proxy = Proxy(solo.http, lambda _, data: replies.append(data[9:12]))
    db = skeindb.connect(proxy.http, cache_bytes=4000)
    cached = db.table(table._id)
    table.put("a", [1])
    row = cached.get("a")
    row.value.append("only in this copy")
    assert cached.get("a").value == cached.get("a", at=row.time).value == [1]
    assert replies == [b"200", b"304"]
    table.put("a", [2])
    assert cached.get("a").value == [2]
    for number in range(20):
        cached.put(str(number), number)
    assert 3000 < db._peers.cache.bytes <= 4000


def test_many_tasks_share_a_client_and_survive_cancellation(solo, table):
    async def main():
        async with await skeindb.aio.connect(solo.http) as db:
            rows = db.table(table._id)
            assert sorted(await asyncio.gather(*(rows.add("n") for _ in range(300)))) == [
                *range(1, 301)
            ]
            await rows.put("other", -1)
            tasks = [asyncio.ensure_future(rows.get("other")) for _ in range(100)]
            await asyncio.sleep(0)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

            async def read(tx):
                return await asyncio.gather(*(tx.get(rows, key) for key in ["n", "other"] * 50))

            assert [row.value for row in await db.transact(read)] == [300, -1] * 50

    asyncio.run(main())


@pytest.mark.parametrize("options", [{}, {"reverse": True}, {"pick": "between"}, {"slices": 32}])
@in_both
async def test_a_scan_is_one_snapshot_through_broken_connections(connect, solo, db, table, options):
    for value in "old", "new":
        batch = Batch()
        for number in range(600):
            batch.put(table, f"{number:04}", value * 40)
        db.commit(batch)
    wanted, cuts = list(table.scan(**options)), []

    def cut(request, data):
        if b"?scan" in request and 3000 < len(data) and len(cuts) < 9:
            cuts.append(table.put("0599", "later"))
            return 1500 + 97 * len(cuts)

    client = await connect(Proxy(solo.http, cut).http)
    found = await listed(client.table(table._id).scan(**options))
    if "slices" in options:
        found, wanted = (sorted(rows, key=lambda row: row.key) for rows in (found, wanted))
    assert 9 <= len(cuts) and len(found) in (600, 1200)
    assert found == wanted


@in_both
async def test_a_scan_that_cannot_continue_fails(connect, solo, table):
    table.put("a", 1)
    proxy = Proxy(solo.http, lambda request, _: 0 if b"?scan" in request else None)
    scan = await done((await connect(proxy.http)).table(table._id).scan())
    scan._client._timeout = 0.3
    with pytest.raises(skeindb.Unavailable):
        await listed(scan)


def test_ranges(table):
    for key in "a", "b", "ba", "c", b"\xff", b"\xff\xff":
        table.put(key, 1)
    assert [row.key for row in table.scan(prefix="b", reverse=True)] == ["ba", "b"]
    assert [row.key for row in table.scan(prefix="b", start="b0", end="z")] == ["ba"]
    assert [table.count(prefix=b"\xff"), table.count(end="c"), table.count()] == [2, 3, 6]


@in_both
async def test_a_watch_resumes_from_the_closed_time_of_any_change(connect, solo, db, table):
    watched = (await connect(solo.http)).table(table._id)
    table.put("before", 0)
    watch = await done(watched.watch())
    db.commit(Batch().put(table, "a", 1).put(table, "b", 2))
    changes = each(watch)
    first, second = await anext(changes), await anext(changes)
    assert (first.key, second.key) == ("a", "b")
    table.delete("a")
    assert (await anext(changes)).deleted
    watch.close()
    again = each(await done(watched.watch(since=first.closed)))
    assert {(await anext(again)).key for _ in range(3)} == {"a", "b"}
    last = await anext(each(await done(watched.watch(since=second.closed))))
    assert (last.key, last.deleted) == ("a", True)
