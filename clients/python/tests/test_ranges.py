"""Ranges in transactions, and partitions."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextvars import Context
from dataclasses import dataclass
from uuid import uuid4

import pytest
from cell import eventually
from shells import done, each, in_both, listed, transact

import skeindb
import skeindb.aio
from skeindb.core import attempts, batch, range_reads


@pytest.fixture
def rooms(db):
    """A partitioned table with the rows r/1, r/3 and r/5."""
    table = db.create_table(f"t{uuid4().hex}", partition="/", indexes=["n"])
    db.transact(lambda tx: [tx.put(table, f"r/{n}", {"n": n}) for n in (1, 3, 5)])
    return table


async def conflicts(db, rooms, read, *writes):
    """Whether another client's writes, right after a read, make the transaction run again."""
    runs, own = [], db.table(rooms.name)

    async def function(tx):
        runs.append(await done(read(tx, own)))
        for key, n in writes if len(runs) == 1 else ():
            rooms.delete(key) if n is None else rooms.put(key, {"n": n})
        tx.put(own, "result/", 0)

    await transact(db, function)
    for key, _ in writes:
        rooms.put(key, {"n": int(key[2])}) if key in ("r/1", "r/3", "r/5") else rooms.delete(key)
    return 1 < len(runs)


async def two_of(rows):
    found = []
    async for row in each(rows):
        found.append(row)
        if len(found) == 2:
            return found


READS = {
    "scan": (lambda tx, t: listed(tx.scan(t, prefix="r/")), "0246"),
    "count": (lambda tx, t: tx.count(t, prefix="r/", end="r/4"), "02"),
    "first": (lambda tx, t: tx.scan(t, prefix="r/").first(), "0"),
    "limit": (lambda tx, t: listed(tx.scan(t, prefix="r/", reverse=True, limit=2)), "46"),
    "abandoned": (lambda tx, t: two_of(tx.scan(t, start="r/")), "02"),
    "get_many": (lambda tx, t: tx.get_many(t, ["r/1", "r/2"]), "2"),
    "query": (lambda tx, t: listed(tx.query(t, "n", start=2, end=5, prefix="r/")), "24"),
    "empty query": (lambda tx, t: tx.query(t, "n", 4).first(), "4"),
    "first match": (lambda tx, t: tx.query(t, "n", start=0, reverse=True).first(), "6"),
    "abandoned query": (lambda tx, t: two_of(tx.query(t, "n", prefix="r/")), "02"),
    "table.get": (lambda tx, t: t.get("r/2"), "2"),
    "table.get_many": (lambda tx, t: t.get_many(["r/4"]), "4"),
    "table.scan": (lambda tx, t: listed(t.scan(start="r/3", end="r/5", slices=2)), "4"),
    "table.count": (lambda tx, t: t.count(start="r/5", end="s"), "6"),
    "table.query": (lambda tx, t: t.query("n", 2).first(), "2"),
}


@pytest.mark.parametrize("name", READS)
@in_both
async def test_a_read_conflicts_with_exactly_the_inserts_it_would_show(connect, solo, rooms, name):
    db, (read, expected) = await connect(solo.http), READS[name]
    found = [n for n in "0246" if await conflicts(db, rooms, read, (f"r/{n}", int(n)))]
    assert "".join(found) == expected


@in_both
async def test_deletions_conflict_and_blind_updates_do_not(connect, solo, rooms):
    db = await connect(solo.http)

    async def update(tx, table, key="r/5"):
        await done(tx.get(table, key))
        tx.add(table, "r/1", at="/n")
        tx.add(table, "r/1", at="/n", max=99)
        tx.patch(table, "r/3", {"seen": True})

    assert await conflicts(db, rooms, READS["first"][0], ("r/1", None))
    assert not await conflicts(db, rooms, update, ("r/1", 7), ("r/3", 7))
    assert await conflicts(db, rooms, lambda *it: update(*it, "r/1"), ("r/1", 7))


def test_more_holds_than_a_batch_takes_are_widened(solo, rooms, monkeypatch):
    monkeypatch.setattr(batch, "RANGES_MAX", 2)

    def read(tx, table):
        return [(tx.count(table, prefix=f"r/{n}"), [*tx.query(table, "n", n)]) for n in (6, 8)]

    for write in ("r/7", 0), ("x/", 8):
        assert asyncio.run(conflicts(skeindb.connect(solo.http), rooms, read, write))


@pytest.mark.parametrize("partition", [None, "/"])
@pytest.mark.parametrize("by", ["scan", "unique index"])
def test_concurrent_bookings_of_one_slot_have_one_winner(three, partition, by):
    db = skeindb.connect(three[0].http)
    slots = db.create_table(f"t{uuid4().hex}", partition=partition, unique=["slot"])
    all_have_looked, waited = threading.Barrier(4), set()

    def book(guest):
        def attempt(tx):
            rows = tx.scan(slots, prefix="r/") if by == "scan" else tx.query(slots, "slot", 9)
            is_free = not rows.first()
            if guest not in waited:
                waited.add(guest)
                all_have_looked.wait(60)
            if is_free:
                tx.create(slots, "r/9" if by == "scan" else f"{guest}/9", {"slot": 9})
                tx.add(slots, "total/")
            return is_free

        return db.transact(attempt)

    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(book, "abcd")) == 1
    assert (slots.count(), slots.get("total/").value) == (2, 1)


def test_a_refusal_without_a_conflict_is_an_error(db, rooms, monkeypatch):
    def read(tx):
        return tx.count(rooms), tx.get(rooms, "r/2"), [*tx.query(rooms, "n")]

    monkeypatch.setattr(range_reads, "PAGE_ROWS", 2)
    with pytest.raises(skeindb.Collision):
        db.transact(lambda tx: [read(tx), tx.create(rooms, "r/1", {})], tries=1)
    with pytest.raises(skeindb.ChangeRefused):
        db.transact(lambda tx: [read(tx), tx.add(rooms, "r/1", at="/n", max=1)], tries=1)


def test_a_read_only_transaction_runs_again_only_if_a_later_range_has_changed(solo, db, rooms):
    other, counts = skeindb.connect(solo.http).table(rooms.name), []

    def read(tx, key):
        tx.get(rooms, "a/")
        counts.append(len([*tx.scan(rooms, prefix="r/")]))
        other.put(key, 1)

    for key in "s/", "r/":
        db.transact(lambda tx, key=key: read(tx, key))
    assert counts == [3, 3, 4]


def test_a_query_omits_own_deletions_and_rejects_own_values(db, rooms):
    def run(tx):
        tx.delete(rooms, "r/1")
        tx.delete_range(rooms, start="r/5")
        tx.put(rooms, "a/1", {"n": 1})
        assert [row.key for row in tx.query(rooms, "n", prefix="r/")] == ["r/3"]
        assert tx.query(rooms, "n", prefix="r/").first().key == "r/3"
        with pytest.raises(skeindb.Invalid, match="before you write"):
            tx.query(rooms, "n", 1).first()

    db.transact(run)
    assert [row.key for row in rooms.scan()] == ["a/1", "r/3"]


@in_both
async def test_a_range_is_deleted_at_one_timestamp(connect, solo, rooms):
    db = await connect(solo.http)
    own = db.table(rooms.name)
    with pytest.raises(skeindb.Invalid):
        await done(own.delete_range())
    time = (await done(own.delete_range(prefix="r/", end=b"r/3\xff"))).time
    assert [rooms.count(at=time - 1), rooms.count(at=time)] == [3, 1]
    await done(db.commit(skeindb.Batch().delete_range(own, start="r").create(own, "r/5", 0)))
    assert (await done((await done(own.scan())).first())).value == 0


@in_both
async def test_a_read_that_cannot_join_is_rejected(connect, solo, rooms):
    db = await connect(solo.http)
    own = db.table(rooms.name)
    earlier = await done(own.scan())

    async def run(tx):
        tx.put(own, "r/1", "own")
        assert (await done(db.within(9).table(own.name).get("r/1"))).value == "own"
        assert (await done(own.get("r/1", at=earlier.time))).value == {"n": 1}
        for call in (
            lambda: own.history("r/1"),
            lambda: own.download("r/1"),
            lambda: own.scan(since=1),
            lambda: listed(earlier),
            lambda: own.watch(),
            lambda: own.latest("r/1"),
            lambda: transact(db, run),
            lambda: own.put("r/1", 0),
            lambda: tx.scan(own).parts(),
        ):
            with pytest.raises(skeindb.Invalid):
                await done(call())
        with pytest.raises(TypeError):
            bool(tx.scan(own))
        return tx.scan(own)

    ended = await transact(db, run)
    with pytest.raises(skeindb.Invalid):
        await listed(ended)
    assert len(await listed(earlier)) == 3


def test_only_the_tasks_of_a_running_function_join(solo, rooms):
    async def main():
        db = await skeindb.aio.connect(solo.http)
        own, written, ended = db.table(rooms.name), asyncio.Event(), asyncio.Event()

        async def read(after):
            await after.wait()
            return (await own.get("r/1")).value

        async def run(tx):
            tx.put(own, "r/1", "own")
            written.set()
            assert await asyncio.gather(read(written), unrelated) == ["own", {"n": 1}]
            return asyncio.create_task(read(ended))

        unrelated = asyncio.create_task(read(written))
        later = await db.transact(run)
        await own.put("r/1", "later")
        ended.set()
        assert await later == "later"

    asyncio.run(main())


def test_a_transaction_is_retried_until_its_timeout(solo, db, table, monkeypatch):
    monkeypatch.setattr(attempts, "_PAUSE_SECONDS_MAX", 0.001)
    other, runs = skeindb.connect(solo.http).table(table._id), []

    def run(tx):
        runs.append(tx.get(table, "a"))
        if len(runs) <= 17:
            other.add("a")
        tx.put(table, "b", len(runs))

    db.within(120).transact(run)
    assert table.get("b").value == 18
    with pytest.raises(skeindb.Contention):
        db.transact(lambda tx: [tx.get(table, "a"), other.add("a"), tx.delete(table, "a")], tries=2)


def test_younger_transactions_give_way_to_one_that_keeps_losing(db, table):
    runs, rivals, ready = [], [], threading.Semaphore(0)

    def quick(tx):
        tx.add(table, "a")
        ready.release()

    def slow(tx):
        runs.append(tx.count(table))
        rivals.append(Context().run(pool.submit, db.transact, quick))
        assert ready.acquire(timeout=60)
        if len(runs) < 3:
            rivals[-1].result()
        else:
            assert list(db._peers.claims) and not rivals[-1].done()
        tx.put(table, "b", len(runs))

    with ThreadPoolExecutor(1) as pool:
        db.within(120).transact(slow)
    assert table.get("b").value == 3 and table.get("b").time < table.get("a").time


def test_a_slow_transaction_commits_although_another_client_keeps_writing(solo, db, table):
    writes = []

    def slow(tx):
        tx.count(table)
        # The write conflicts, unless the server makes it wait.
        writes.append(pool.submit(other.table(table.name).add, "a"))
        wait(writes[-1:], timeout=0.5)
        tx.put(table, "b", len(writes))

    with skeindb.connect(solo.http) as other, ThreadPoolExecutor(1) as pool:
        db.within(120).transact(slow)
    assert table.get("a").value == table.get("b").value == len(writes)


def test_the_threads_of_a_function_join_its_transaction_and_others_do_not(db, table):
    table.put("a", "stored")
    seen = {}

    def read(name):
        seen[name] = table.get("a").value

    def function(tx):
        tx.put(table, "a", "own")
        thread = threading.Thread(target=read, args=["thread"])
        thread.start()
        thread.join()
        earlier.submit(read, "earlier pool").result()
        fresh.submit(read, name="fresh pool").result()
        for name, pool in ("unrelated", earlier), ("unrelated, in a fresh pool", fresh):
            Context().run(pool.submit, read, name).result()

    with ThreadPoolExecutor(1) as earlier, ThreadPoolExecutor(1) as fresh:
        earlier.submit(read, "before").result()
        db.transact(function)
    assert [*seen.values()] == ["stored", "own", "own", "own", "stored", "stored"]


def test_a_new_instance_keeps_the_unknown_fields_of_a_scanned_row(db, rooms):
    @dataclass
    class Room:
        n: int

    rooms.patch("r/1", {"note": "kept"})
    typed = db.table(rooms.name, model=Room)
    db.transact(lambda tx: [tx.put(typed, it.key, Room(it.value.n + 1)) for it in tx.scan(typed)])
    assert rooms.get("r/1").value == {"n": 2, "note": "kept"}


def test_requests_within_a_partition_go_to_its_leader(three, monkeypatch):
    name = skeindb.connect(three[0].http).create_table(f"t{uuid4().hex}", partition="/").name
    with pytest.raises(skeindb.SchemaMismatch):
        skeindb.connect(three[0].http).create_table(name, partition=":", exist_ok=True)
    db = eventually(
        lambda: next(
            it for it in [skeindb.connect(three[0].http)] if name in it._peers.topology.tables
        )
    )
    table, peers, start = db.table(name), db._peers, db._peers.start
    is_first = []

    def spy(address, call, until):
        if call.path != "/flock":
            is_first.append(address == peers.holders(peers.hash_of(table, prefix))[0])
        return start(address, call, until)

    monkeypatch.setattr(peers, "start", spy)
    for prefix in b"a/", b"b/", b"c/", b"d/":
        for call in (
            lambda keys: db.transact(
                lambda tx: tx.put(table, keys + b"1", tx.count(table, prefix=keys))
            ),
            lambda keys: list(table.scan(prefix=keys)),
            lambda keys: table.count(prefix=keys),
            lambda keys: next(table.watch(prefix=keys, since=0)),
        ):
            is_first.clear()
            call(prefix)
            assert is_first[0]
