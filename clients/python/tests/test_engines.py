"""Distributed writes and micro-batches without an engine. test_heavy.py runs the real ones."""

import io
import json
import pickle
import random
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from cell import eventually

import skeindb
from skeindb.core import bulk

pa = pytest.importorskip("pyarrow")
from skeindb import frames  # noqa: E402
from skeindb.engines import MicroBatches, WriteJob  # noqa: E402


@pytest.fixture
def table(db):
    return db.create_table(f"t{uuid4().hex}")


def start_job(table, on_conflict="error", expires=None):
    """Returns a function that runs one task, with its own copy of the job."""
    job = pickle.dumps(WriteJob(table, "key", "n", expires, on_conflict))
    return lambda **rows: pickle.loads(job).write(
        [pa.table({"key": [*rows], "n": [*rows.values()]})]
    )


def versions(table):
    return [(it.key, it.value) for it in table.scan(pick="between")]


def stream(table, since=0, **bounds):
    return MicroBatches(table.scan(slices=2, **bounds).parts(), since)


def batch(table, *offsets, since=0):
    """Reads a batch as a restarted query would."""
    parts = stream(table, since).between(*json.loads(json.dumps(offsets)))
    layout = frames.declared(pa.schema({"key": pa.string(), "value": pa.int64()}), None)
    rows = [row for it in parts for block in frames.blocks(layout, it) for row in block.to_pylist()]
    rows.sort(key=lambda it: (it["key"], it["time"]))
    return [(it["key"], "deleted" if it["deleted"] else it["value"]) for it in rows]


def await_expiry(watch):
    with watch:
        assert any(
            it.rows and it.rows[-1].deleted
            for it, _ in zip(watch.batches(), range(60), strict=False)
        )


def test_concurrent_attempts_with_different_partitions_write_each_key_once(table, monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_ROWS", 7)
    task, rows = start_job(table), [(f"{n:02}", n) for n in range(40)]
    attempts = [random.Random(seed).sample(rows, 25) for seed in range(3)] + [rows]
    with ThreadPoolExecutor(4) as pool:
        assert [*pool.map(lambda it: task(**dict(it)), attempts)] == [25, 25, 25, 40]
    assert versions(table) == rows


@pytest.mark.parametrize("value", [1, None, b"\xff", {"é": [0.1, 1e300]}])
def test_a_zombie_keeps_later_writes_and_deletions(solo, table, value):
    task = start_job(table)
    task(a=value, b=value, c=value)
    start_job(table)(a=2)
    table.delete("b")
    task(a=value, b=value, c=value)
    assert versions(table) == [("a", 2), ("a", value), ("b", None), ("b", value), ("c", value)]
    solo.command("table", "empty", table.name, "--yes")
    task(a=value, b=value, c=value)
    assert table.count() == 0


@pytest.mark.parametrize("cause", ["put", "delete", "another task"])
def test_a_conflict_is_reported_or_skipped_but_never_overwritten(table, cause):
    table.put("a", 1, expires="1h")
    strict, lenient = start_job(table), start_job(table, "skip")
    {
        "put": lambda: table.put("a", True),
        "delete": lambda: table.delete("a"),
        "another task": lambda: strict(a=2),
    }[cause]()
    before = versions(table)
    with pytest.raises(skeindb.WriteConflict, match="'a'"):
        strict(a=1)
    lenient(a=1, b=1)
    assert versions(table) == [*before, ("b", 1)]


def test_an_expiry_is_no_conflict_but_a_retry_does_not_revive_a_row(table):
    watch = table.watch()
    table.put("a", 0, expires=1)
    task = start_job(table, expires=skeindb.to_datetime(table.scan().time))
    await_expiry(watch)
    watch = table.watch()
    task(a=1)
    await_expiry(watch)
    task(a=1)
    assert versions(table) == [("a", None), ("a", 1), ("a", None), ("a", 0)]


def test_a_retry_succeeds_if_its_rows_have_outgrown_a_batch_read(table, monkeypatch):
    def too_large(*_, **__):
        raise skeindb.Refused(413, "too-large", "", "")

    task = start_job(table)
    task(a=1)
    monkeypatch.setattr(skeindb.Table, "get_many", too_large)
    task(a=1, b=2)
    assert versions(table) == [("a", 1), ("b", 2)]


def test_a_retry_is_no_duplicate_in_a_unique_index(table):
    table.create_index("id", unique=True)
    task = start_job(table)
    task(a={"id": 1})
    task(a={"id": 1}, b={"id": 2})
    with pytest.raises(skeindb.Duplicate):
        task(a={"id": 1}, c={"id": 2})
    assert versions(table) == [("a", {"id": 1}), ("b", {"id": 2})]


@pytest.mark.parametrize("cause", ["retention", "purge", "recreation"])
def test_jobs_and_batches_fail_when_their_history_is_gone(solo, db, table, cause):
    table.put("a", 1)
    task, changes = start_job(table, "skip"), stream(table)
    start = changes.latest(changes.initial())
    table.delete("a")
    if cause == "retention":
        solo.create_table(table.name, retain="1s")
    elif cause == "purge":
        solo.command("table", "empty", table.name, "--now", "--yes")
    else:
        db.drop_table(table.name)
        db.create_table(table.name)

    def is_gone(read):
        try:
            read()
        except skeindb.HistoryGone:
            return
        raise AssertionError("the history is still readable")

    eventually(lambda: is_gone(lambda: batch(table, changes.initial(), start)))
    is_gone(lambda: batch(table, start, changes.latest(changes.initial())))
    is_gone(lambda: task(a=2))
    assert table.count() == 0


def test_batches_replay_exactly_after_deletion_expiry_and_emptying(solo, table):
    offsets, first_reads = [stream(table).initial()], []

    def cut():
        offsets.append(stream(table).latest(offsets[-1]))
        first_reads.append(batch(table, *offsets[-2:]))

    for key, value in ("a", 0), ("a", 1), ("null", None), ("old", 0):
        table.put(key, value)
    table.delete("old")
    cut()
    watch = table.watch(prefix="brief")
    table.put("a", 2)
    table.delete("a")
    table.put("brief", 3, expires=skeindb.to_datetime(offsets[-1]["time"]))
    await_expiry(watch)
    cut()
    cut()
    solo.command("table", "empty", table.name, "--yes")
    cut()
    assert first_reads == [
        [("a", 1), ("null", None)],
        [("a", 2), ("a", "deleted"), ("brief", 3), ("brief", "deleted")],
        [],
        [("null", "deleted")],
    ]
    assert [batch(table, *offsets[n : n + 2]) for n in range(4)] == first_reads
    late = stream(table, since := offsets[2]["time"])
    assert batch(table, late.initial(), late.latest(late.initial()), since=since) == first_reads[3]


def test_a_checkpoint_of_another_source_is_rejected(db, table, skein_db):
    offset = stream(table).initial()
    twin = skein_db.create_table(table.name)
    for other in stream(db.table(1)), stream(table, end="m"), stream(table, 1), stream(twin):
        with pytest.raises(skeindb.Invalid, match="checkpoint"):
            other.between(offset, offset)


def test_binary_keys_must_be_declared(table):
    table.put(b"\xff", b"not JSON")
    [part] = table.scan().parts()
    [block] = frames.blocks(frames.declared(pa.schema({"key": pa.binary()}), None), part)
    assert block["key"].to_pylist() == [b"\xff"]
    with pytest.raises(skeindb.Decode, match="key binary"):
        next(frames.blocks(frames.declared(pa.schema({"key": pa.string()}), None), part))


def test_a_schema_without_value_columns_accepts_large_values(table):
    changes = stream(table, table.scan().time)
    table.upload("film", io.BytesIO(bytes(17 << 20)))
    table.delete("film")
    parts = changes.between(changes.initial(), changes.latest(changes.initial()))
    layout = frames.declared(pa.schema({"key": pa.string(), "deleted": pa.bool_()}), None)
    [block] = [block for it in parts for block in frames.blocks(layout, it)]
    assert block.sort_by("time")["deleted"].to_pylist() == [False, True]


def test_blocks_do_not_depend_on_how_lines_arrive(monkeypatch):
    monkeypatch.setattr(frames, "BLOCK_BYTES", 3)
    for pieces in [b"a\nb\nc\nd\ne\n"], [b"a\n", b"b\nc\n", b"d\ne\n"]:
        assert [*frames._even_blocks(iter(pieces))] == [b"a\nb\n", b"c\nd\n", b"e\n"]


def test_dask_writes_its_partitions_after_checking_the_arguments(db, table):
    pytest.importorskip("dask.dataframe")
    table.put("a", {"n": 1})
    frame, copy = table.scan(slices=2).to_dask(), db.create_table(f"{table.name}_copy")
    for bad in {"key": "id"}, {"on_conflict": "replace"}, {"frame": pa.table({"key": ["a"]})}:
        with pytest.raises(skeindb.Invalid, match=next(iter(bad))):
            copy.write_partitions(**{"frame": frame, **bad})
    assert copy.write_partitions(frame, value="n") == 1
    assert versions(copy) == [("a", 1)]
