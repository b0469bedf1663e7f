"""Large values and indexes."""

import hashlib
import io
import itertools
import random

import pytest
from shells import Proxy, done, each, in_both, listed, transact

import skeindb
from skeindb.core import pages
from skeindb.core.http import HttpResponse, Verdict

MIB = 1 << 20
FILM = random.Random(1).randbytes(17 * MIB + 5)

_numbers = itertools.count(0x9000)


def digest(data):
    """Keeps megabytes out of the report of a failure."""
    return len(data), hashlib.sha256(data).hexdigest()


async def content(download):
    if isinstance(download, skeindb.Download):
        return download.read()
    return b"".join([piece async for piece in download])


async def refusal(call):
    with pytest.raises(skeindb.Refused) as caught:
        await done(call())
    return caught.value.kind


@in_both
async def test_a_large_value_is_streamed_and_never_looks_empty(connect, solo):
    db = await connect(solo.http, cache_bytes=64 * MIB)
    table = db.table(next(_numbers))
    small = await done(table.put("film", 1))
    written = await done(table.upload("film", io.BytesIO(FILM), "video/mp4", unchanged=small.time))
    large = skeindb.Large(len(FILM), "video/mp4")

    assert await refusal(lambda: table.get("film")) == "too-large"

    async def read(tx):
        await done(tx.get(table, "film"))

    assert await refusal(lambda: transact(db, read)) == "too-large"
    [row] = await done(table.get_many(["film"]))
    assert (row.exists, row.value, row.time) == (True, large, written.time)
    assert [it.value for it in await listed(table.history("film"))] == [large, 1]
    watch = await done(table.watch(since=small.time))
    assert (await anext(each(watch))).value == large
    watch.close()
    for value in large, {"nested": large}:
        with pytest.raises(skeindb.Invalid):
            await done(table.put("copy", value))
        with pytest.raises(skeindb.Invalid):
            skeindb.Batch().put(table, "copy", value)

    download = await done(table.download("film"))
    assert skeindb.Large(download.size, download.content_type) == large
    await done(table.put("film", b"replaced"))
    assert digest(await content(download)) == digest(FILM)
    await done(table.upload("copy", await done(table.download("film", at=download.time))))
    assert digest(await content(await done(table.download("copy")))) == digest(FILM)


def test_frames_refuse_large_values(table):
    pytest.importorskip("pyarrow")
    table.upload("film", FILM)
    with pytest.raises(skeindb.Decode, match="large"):
        table.scan().to_arrow("bytes")


@in_both
async def test_uploads_of_small_values_have_conditions(connect, solo):
    table = (await connect(solo.http)).table(next(_numbers))
    assert await done(table.download("a")) is None
    first = await done(table.upload("a", b"", create=True))
    assert await content(await done(table.download("a"))) == b""
    assert await refusal(lambda: table.upload("a", b"x", create=True)) == "collision"
    await done(table.upload("a", [b'{"n"', b"", b": 1}"], "application/json", expires="1h"))
    with pytest.raises(skeindb.Stale):
        await done(table.upload("a", b"x", unchanged=first.time))
    assert await refusal(lambda: table.upload("a", b"{", "application/json")) == "bad-request"
    with pytest.raises(skeindb.Invalid):
        await done(table.upload("a", io.StringIO("text")))

    def broken():
        yield FILM[: 5 * MIB]
        raise OSError("the disk has failed")

    with pytest.raises(OSError, match="the disk"):
        await done(table.upload("a", broken()))
    assert (await done(table.get("a"))).value == {"n": 1}


@in_both
async def test_an_upload_survives_lost_answers(connect, solo):
    lost = set()

    def cut(request, data):
        # The first response of each kind: the beginning, a piece, and the end.
        status = data[9:12]
        if b"upload-offset" in data and status in (b"201", b"204", b"200") and status not in lost:
            lost.add(status)
            return 0

    table = (await connect(Proxy(solo.http, cut).http)).table(next(_numbers))
    written = await done(table.upload("film", FILM))
    assert len(lost) == 3
    assert [it.time for it in await listed(table.history("film"))] == [written.time]
    assert digest(await content(await done(table.download("film")))) == digest(FILM)


def test_both_directions_continue_when_their_peer_is_killed(three):
    db = skeindb.connect([peer.http for peer in three], timeout=90)
    table = db.table(next(_numbers))
    table.put("film", 1)

    def kill_leader():
        address = db._peers.order(db._peers.holders(db._peers.hash_of(table, b"film")))[0]
        [peer] = (it for it in three if it.http == address)
        peer.kill()
        return peer

    def pieces():
        yield FILM[: 9 * MIB]
        peer = kill_leader()
        yield FILM[9 * MIB :]
        peer.start()

    table.upload("film", pieces())
    with table.download("film") as download:
        first = download.read(5 * MIB)
        kill_leader()
        assert digest(first + download.read()) == digest(FILM)


@in_both
async def test_a_query_follows_pages_of_one_snapshot(connect, solo, monkeypatch):
    monkeypatch.setattr(pages, "PAGE_ROWS", 2)
    name = f"orders{next(_numbers)}"
    solo.create_table(name, index={"tags": "/tags"}, unique={"n": "/n"})
    db = await connect(solo.http)
    table = db.table(name)
    for n, tags in enumerate([7, "7", ["a&b +", True], ["a&b +"], None]):
        last = await done(table.put(f"k{n}", {"n": n, "tags": tags}))

    async def found(*arguments, **options):
        return [row.value["n"] for row in await listed(table.query(*arguments, **options))]

    assert [await found("tags", it) for it in (7, "7", "a&b +", "x")] == [[0], [1], [2, 3], []]
    for limit in 0, 1, 3, 4, 9:
        assert await found("n", limit=limit) == [0, 1, 2, 3, 4][:limit]
        for options in {}, {"reverse": True}, {"start": "k1"}, {"pick": "between"}:
            limited = [row async for row in each(table.scan(limit=limit, **options))]
            assert limited == (await listed(table.scan(**options)))[:limit]
    assert (await done(table.query("n", start=2).first())).key == "k2"
    assert await done(table.query("n", 99).first()) is None
    with pytest.raises(TypeError, match="first"):
        bool(table.query("n", 99))
    assert await found("tags", "a&b +", True) == [2]
    assert await found("n", start=0, end=4, reverse=True) == [3, 2, 1, 0]
    rows = each(table.query("n"))
    await anext(rows)
    await done(table.delete("k4"))
    assert 1 + len(await listed(rows)) == len(await found("n", at=last.time)) == 5
    assert await refusal(lambda: table.query("nothing").first()) == "index-not-found"
    with pytest.raises(skeindb.Duplicate) as duplicate:
        await done(table.put("other", {"n": 1}))
    assert (duplicate.value.kind, duplicate.value.index) == ("duplicate", "n")
    for value in None, float("nan"):
        with pytest.raises(skeindb.Invalid):
            await found("n", value)


@pytest.mark.parametrize(
    "status, kind, verdict",
    [
        (409, "duplicate", Verdict.SETTLED),
        (409, "upload-offset", Verdict.SETTLED),
        (404, "index-not-found", Verdict.FINAL),
        (404, "upload-not-found", Verdict.FINAL),
        (416, "bad-range", Verdict.FINAL),
        (503, "index-building", Verdict.NOT_DONE),
    ],
)
def test_only_an_index_that_is_being_built_is_asked_again(status, kind, verdict):
    body = b'{"type": "urn:skein:problem:%s"}' % kind.encode()
    assert HttpResponse(status, {}, body).verdict() is verdict
