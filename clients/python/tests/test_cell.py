"""A cell of three peers that are killed and resharded."""

import asyncio
import os
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from cell import eventually, spread
from shells import done, each, transact

import skeindb
from skeindb.core.peers import Peers

SHELLS = [skeindb.connect, skeindb.aio.connect]


def test_requests_go_to_the_leader_of_their_row(three, monkeypatch):
    skeindb.connect(three[0].http, timeout=60).create_table("routed")
    fetch, asked = Peers.fetch, {}

    def spy(self, address, call, until):
        asked[call.path.rpartition("key=")[2]] = address
        return fetch(self, address, call, until)

    def check():
        db = skeindb.connect(three[0].http)
        table = db.table("routed")
        for number in range(20):
            table.put(str(number), 1)
        leaders = [cohort[0] for cohort in db._peers.topology.cohorts]
        assert len(set(leaders)) == 2
        # The server knows which rows a cohort has: they are its slice.
        for part in table.scan(slices=2).parts():
            assert {asked[row.key] for row in part.open()} == {leaders[part.number]}

    monkeypatch.setattr(Peers, "fetch", spy)
    eventually(check, 30)


def test_a_bank_keeps_its_sum_while_peers_are_killed(three):
    seed = random.getrandbits(32)
    print("seed", seed)
    rng, stop, written = random.Random(seed), threading.Event(), []
    contacts = [peer.http for peer in three]
    db = skeindb.connect(contacts, timeout=60)
    batch = skeindb.Batch()
    for number in range(100):
        batch.put(db.table(1), str(number), 100)
    db.commit(batch)

    async def work(worker):
        rng, moved, counts = random.Random(seed + 1 + worker), Counter(), Counter()
        client = await done(SHELLS[worker % 2](contacts, timeout=60))
        # A short timeout makes some outcomes unknown.
        hasty, accounts = client.within(20 if worker < 4 else 0.15), client.table(1)
        while not stop.is_set():
            (giver, taker), amount = map(str, rng.sample(range(100), 2)), rng.randint(1, 9)

            async def move(tx, changes=((giver, -amount), (taker, amount))):
                for key, by in changes:
                    tx.put(accounts, key, (await done(tx.get(accounts, key))).value + by)

            try:
                await transact(hasty, move)
            except skeindb.OutcomeUnknown as unknown:
                counts["unknown"] += 1
                if await done(client.outcome(unknown.id)) is None:
                    continue
            except (skeindb.Unavailable, skeindb.Contention, skeindb.Aborted) as error:
                counts[type(error).__name__] += 1
                continue
            counts["written"] += 1
            written.append(worker)
            moved.update({giver: -amount, taker: amount})
        client.close()
        return moved, counts

    end = time.monotonic() + float(os.environ.get("SKEIN_BANK_SECONDS", 20))
    with ThreadPoolExecutor(8) as pool:
        workers = [pool.submit(asyncio.run, work(worker)) for worker in range(8)]
        counts, balances = Counter(), Counter({str(number): 100 for number in range(100)})
        try:
            while time.monotonic() < end or counts["kills"] < (2 if 50 < len(written) else 30):
                time.sleep(rng.uniform(0.5, 1.5))
                peer = rng.choice(three)
                peer.kill()
                counts["kills"] += 1
                assert sum(row.value for row in db.table(1).scan(slices=2)) == 10_000
                peer.start()
        finally:
            stop.set()
        for worker in workers:
            moved, its_counts = worker.result()
            balances.update(moved)
            counts.update(its_counts)
    print(dict(counts))
    # A lost or doubled transfer would keep the sum, but not each balance.
    assert {row.key: row.value for row in db.table(1).scan()} == dict(balances)
    assert 50 < counts["written"]


def test_watches_have_no_gap_and_no_repeat_through_restarts_and_a_resharding(three):
    contacts = [peer.http for peer in three]
    table = skeindb.connect(contacts, timeout=60).table(2)
    since, written, last, stop = table.scan().time, [], [], threading.Event()

    async def follow(connect):
        client, seen = await done(connect(contacts)), []
        async for batch in each((await done(client.table(2).watch(since=since))).batches()):
            seen += [(row.key, row.time, row.value) for row in batch.rows]
            if last and last[0] <= batch.closed:
                return seen

    def write():
        while not stop.wait(0.01):
            key, value = str(len(written) % 7), len(written)
            written.append((key, table.put(key, value).time, value))

    with ThreadPoolExecutor(3) as pool:
        watchers = [pool.submit(asyncio.run, follow(connect)) for connect in SHELLS]
        writer = pool.submit(write)
        try:
            for peer in three:
                time.sleep(0.3)
                peer.kill()
                peer.start()
                table.count()
            eventually(lambda: spread(three[0], 4))
            time.sleep(0.3)
        finally:
            stop.set()
            writer.exception()
            # The clocks of cohorts differ, so the last write need not have the latest timestamp.
            last.append(max((at for _, at, _ in written), default=0))
        writer.result()
        assert 10 < len(written)
        for watcher in watchers:
            seen = Counter(watcher.result(60))
            missing, extra = Counter(written) - seen, seen - Counter(written)
            assert not missing and not extra, f"{missing=} {extra=} {last=}"
