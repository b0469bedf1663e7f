"""Locks with fencing tokens."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from cell import eventually
from shells import Proxy, done, in_both, lose_first, transact

import skeindb


def test_holders_exclude_each_other_and_their_tokens_increase(table):
    tokens = []

    def work(_):
        with table.lock("lock", ttl="5m", timeout=60) as lock:
            tokens.append(lock.token)
            table.put("n", (table.get("n").value or 0) + 1)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(12)))
    assert table.get("n").value == 12 and tokens == sorted(set(tokens))


@in_both
async def test_a_lock_is_a_row_with_a_ttl(connect, solo, table):
    cut = lose_first(b"POST")
    locks = (await connect(Proxy(solo.http, cut).http)).table(table._id)
    lock = await done(locks.lock("a", ttl="5m", timeout=0))
    assert cut.lost and table.get("a").time == lock.token
    with pytest.raises(skeindb.LockTimeout):
        await done(locks.lock("a", ttl=1, timeout=0.05))
    await done(lock.renew())
    [row] = table.scan()
    assert lock.token < lock.version == row.time == row.expires - 300_000_000
    for _ in range(2):
        await done(lock.release())
    with pytest.raises(skeindb.LockLost):
        await done(lock.renew())
    for ttl in 0, -1, "never", "1m idle", None:
        with pytest.raises(skeindb.Invalid):
            await done(locks.lock("a", ttl=ttl))
    assert not table.get("a")


def test_an_expired_holder_can_change_nothing(db, table):
    unclaimed, old = table.lock("b", ttl=1), table.lock("a", ttl=1)
    with table.lock("a", ttl=60) as new:
        assert old.token < new.token
        for key, lock in ("a", old), ("b", unclaimed):
            for call in lock.renew, lock.release:
                with pytest.raises(skeindb.LockLost):
                    call()
            with pytest.raises(skeindb.Stale):
                db.commit(skeindb.Batch().hold(table, key, unchanged=lock.version).add(table, "n"))
        db.commit(skeindb.Batch().hold(table, "a", unchanged=new.version).add(table, "n"))
    with pytest.raises(skeindb.LockLost), old:
        pass
    with pytest.raises(KeyError), old:
        raise KeyError
    assert [(row.key, row.value) for row in table.scan()] == [("n", 1)]


def test_a_lock_that_expired_during_retries_is_acquired_again(solo, table):
    def expired():
        assert not table.get("a")

    proxy = Proxy(solo.http, lose_first(b"POST", lambda: eventually(expired)))
    lock = skeindb.connect(proxy.http).table(table._id).lock("a", ttl=1)
    assert min(it.time for it in table.history("a")) < lock.token


@in_both
async def test_a_transaction_commits_only_while_the_lock_is_held(connect, solo, table):
    db = await connect(solo.http, cache_bytes=1 << 20)
    own = db.table(table._id)
    assert not await done(own.get("a")), "the cache now predates the lock"
    lock, lose = await done(own.lock("a", ttl=60)), False

    async def write(tx):
        await done(tx.hold(lock))
        tx.put(own, "lost", lose)
        if lose:
            table.delete("a")

    await transact(db, write, max_age=60)
    lose = True
    with pytest.raises(skeindb.LockLost):
        await transact(db, write)
    assert table.get("lost").value is False


def test_an_acquisition_with_an_unknown_outcome_is_undone(solo, table):
    proxy = Proxy(solo.http, lambda request, _: 0 if request.startswith(b"POST") else None)
    with pytest.raises(skeindb.OutcomeUnknown):
        skeindb.connect(proxy.http).within(1).table(table._id).lock("a", ttl="5m")
    assert not table.get("a")


@pytest.mark.parametrize("method", [b"POST", b"PUT"], ids=["acquisition", "renewal"])
def test_cancellation_after_an_unacknowledged_write_releases_the_lock(solo, table, method):
    written, finished = threading.Event(), threading.Event()
    proxy = Proxy(solo.http, lose_first(method, lambda: (written.set(), finished.wait(60))))

    async def work():
        db = await skeindb.aio.connect(proxy.http)
        async with db.table(table._id).lock("a", ttl="5m") as lock:
            await lock.renew()

    async def main():
        task = asyncio.create_task(work())
        assert await asyncio.to_thread(written.wait, 60) and table.get("a")
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        finished.set()

    asyncio.run(main())
    assert not table.get("a")


@pytest.mark.parametrize("why", ["in-memory", "model"])
@in_both
async def test_an_unsuitable_table_is_rejected(connect, solo, why):
    settings = {"keep": "memory", "size": "1MiB"} if why == "in-memory" else {}
    solo.create_table(name := f"t{uuid4().hex}", **settings)
    table = (await connect(solo.http)).table(name, model=int if why == "model" else None)
    with pytest.raises(skeindb.Invalid, match=why):
        await done(table.lock("a", ttl=60))
    assert not await done(table.get("a"))


def test_a_snapshot_before_the_acquisition_is_a_conflict_and_not_a_loss(db, table):
    def write(tx):
        tx.get(table, "n")
        tx.hold(table.lock("a", ttl=60))

    with pytest.raises(skeindb.Contention):
        db.transact(write, tries=1)
