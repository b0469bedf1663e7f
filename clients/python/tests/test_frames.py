"""Scans into Arrow, polars, pandas and Dask."""

import pickle

import pytest
from shells import done, in_both

import skeindb

pa = pytest.importorskip("pyarrow")
frames = pytest.importorskip("skeindb.frames")


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(frames, "BLOCK_BYTES", 1)


def fill(db, table, values):
    batch = skeindb.Batch()
    for key, value in values.items():
        batch.put(table, key, value)
    return db.commit(batch).time


@in_both
async def test_members_become_columns_whatever_slice_has_them(connect, solo, db, table):
    values = {
        f"2020-01-{n:02}": {"n": 2**60 + n, "day": "2020-01-01", "x": n} for n in range(1, 29)
    }
    values["2020-01-29"] = {"x": 0.5, "time": "noon", "tags": ["2020-01-01"], "day": "unknown"}
    time = fill(db, table, values)
    scan = await done((await connect(solo.http)).table(table._id).scan(slices=8))
    empty = dict.fromkeys(["n", "value.time", "tags"])
    wanted = [
        {"key": key, **empty, **value, "time": time, "value.time": value.get("time")}
        for key, value in values.items()
    ]
    assert (await done(scan.to_arrow())).sort_by("key").to_pylist() == wanted
    assert (await done(scan.to_polars())).sort("key").to_dicts() == wanted
    assert (await done(scan.to_pandas()))["n"].max() == 2**60 + 28
    chosen = await done(scan.to_arrow(pa.schema({"x": pa.float32()})))
    assert chosen.schema == pa.schema({"key": pa.string(), "time": pa.int64(), "x": pa.float32()})


def test_values_without_a_common_type_are_never_coerced(db, table):
    assert table.scan().to_polars().shape == (0, 3)
    fill(db, table, {"a": 1, "b": "1", b"\xff": {"encoded": True}})
    for slices in 1, 64:
        with pytest.raises(skeindb.Decode, match='values="json"'):
            table.scan(slices=slices).to_arrow()
    found = table.scan(slices=8).to_arrow("json").sort_by("key").to_pydict()
    assert found["key"] == [b"a", b"b", b"\xff"]
    assert found["value"] == ["1", '"1"', '{"encoded":true}']
    table.put("c", skeindb.Blob(b"\x89", "image/png"))
    with pytest.raises(skeindb.Decode, match='values="bytes"'):
        table.scan(prefix="c").to_arrow()
    found = table.scan(start="b", end="d").to_arrow("bytes").to_pydict()
    assert found["value"] == [b'"1"', b"\x89"]
    assert found["content_type"] == ["application/json", "image/png"]


@pytest.mark.parametrize("values", [None, "json", "bytes"])
def test_a_stored_null_is_not_a_deletion(table, values):
    table.put("a", None)
    table.delete("a")
    assert table.scan(pick="between").to_arrow(values)["deleted"].to_pylist() == [True, False]


def test_a_history_shows_deletions(table):
    table.put("a", {"n": 1})
    table.delete("a")
    found = table.history("a").to_arrow().to_pydict()
    assert (found["deleted"], found["n"]) == ([True, False], [None, 1])


def test_parts_are_one_snapshot_in_other_processes(db, table):
    fill(db, table, {str(n): n for n in range(100)})
    parts = pickle.dumps(table.scan(slices=4).parts())
    table.put("0", 1000)
    found = [part.open().to_arrow()["value"].to_pylist() for part in pickle.loads(parts)]
    assert all(found) and sorted(sum(found, [])) == [*range(100)]


def test_dask_reads_a_partition_for_each_slice_and_drops_no_member(db, table):
    pytest.importorskip("dask.dataframe")
    fill(db, table, {str(n): {"n": n} for n in range(100)})
    frame = table.scan(slices=4).to_dask()
    table.put("0", {"n": 1000})
    assert (frame.npartitions, frame["n"].sum().compute()) == (4, 4950)
    fill(db, table, {f"z{n}": {"n": 0, f"only{n}": 1} for n in range(20)})
    with pytest.raises(skeindb.Decode, match="later rows"):
        table.scan(slices=4).to_dask().compute()
    assert table.scan(slices=4).to_dask(pa.schema({"n": pa.int64()}))["n"].sum().compute() == 5950
