"""Reading and writing data frames."""

import pickle
from dataclasses import dataclass, field
from datetime import datetime, timezone
from decimal import Decimal
from unittest.mock import Mock
from uuid import UUID, uuid4

import pytest
from shells import done, in_both

import skeindb
from skeindb.core import bulk, pages, requests

pa = pytest.importorskip("pyarrow")
frames = pytest.importorskip("skeindb.frames")
UTC = pa.timestamp("us", "UTC")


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
    time = skeindb.to_datetime(fill(db, table, values))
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
    assert chosen.schema == pa.schema({"key": pa.string(), "time": UTC, "x": pa.float32()})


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


@pytest.mark.parametrize("library", ["arrow", "polars", "pandas"])
@in_both
async def test_a_written_frame_is_read_back_through_an_index(connect, solo, library, monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_ROWS", 2)
    monkeypatch.setattr(pages, "PAGE_ROWS", 2)
    db = await connect(solo.http)
    table = await done(db.create_table(f"t{uuid4().hex}", indexes=["at"]))
    times = [datetime(2026, 1, day, 0, 0, 0, 1, timezone.utc) for day in (1, 2, 3)]
    source = pa.table(
        {
            "id": [2**60 + 1, 2, 1],
            "at": times,
            "price": [Decimal("0.10"), None, Decimal("7.25")],
            "tags": [[{"name": "ø"}], [], None],
            "x": [0.5, None, 1.0],
        }
    )
    frame = source
    if library != "arrow":
        frame = (
            frames.to_polars(source) if library == "polars" else source.to_pandas().set_index("id")
        )
    assert await done(table.write_frame(frame, key="id", expires="1h")) == 3
    assert (await done(table.get(str(2**60 + 1)))).expires
    found = await done(table.query("at").to_arrow(source.schema))
    assert found.drop_columns(["key", "time"]).to_pylist() == source.to_pylist()
    assert list((await done(table.query("at", start=times[1]).to_polars()))["key"]) == ["2", "1"]
    assert len(await done(table.query("at", "never").to_pandas())) == 0


def test_a_retried_job_adds_no_version_and_keeps_later_writes(db, table, monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_ROWS", 2)
    frame, write, ids = pa.table({"key": list("abcde"), "n": range(5)}), requests.write, []

    def crash_in_second_batch(*arguments):
        ids.append(arguments[-1])
        if len(ids) == 2:
            raise MemoryError
        return write(*arguments)

    monkeypatch.setattr(requests, "write", crash_in_second_batch)
    with pytest.raises(MemoryError):
        table.write_frame(frame, job="first", expires="1h")
    assert table.count() == 2 and db.outcome(ids[1]) is None, "the second batch is now aborted"
    table.put("a", "later")
    for _ in range(2):
        assert table.write_frame(frame, job="first", expires="1h") == 5
    assert [row.key for row in table.scan(pick="between")] == list("aabcde")
    table.write_frame(frame, job="second", expires="1h")
    assert table.get("a").value == {"n": 0}
    table.write_frame(frame, value="n", job="third")
    assert [row.value for row in table.scan()] == [0, 1, 2, 3, 4]


def test_a_frame_with_an_invalid_row_writes_nothing(db, table, monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_ROWS", 1)
    for columns, why in [
        ({"key": ["a", "b", "a"]}, "more than once"),
        ({"key": ["a", None]}, "position 1: key"),
        ({"key": [1.0]}, "float"),
        ({"id": [1]}, "no column 'key'"),
        ({"key": [1, 2], "x": [1, float("inf")]}, "position 1: value"),
        ({"key": [1, 2], "x": pa.array([1000, 1], pa.timestamp("ns"))}, "microseconds"),
    ]:
        with pytest.raises(skeindb.Invalid, match=why):
            table.write_frame(pa.table(columns))
    with pytest.raises(skeindb.Invalid, match="Arrow table"):
        table.write_frame([1])
    frame = pa.table({"key": [1, 2], "n": [1, None]})
    with pytest.raises(skeindb.Invalid, match="not a valid int"):
        db.table(table._id, model=int).write_frame(frame, value="n")
    assert table.write_frame(frame.slice(0, 0)) == table.count() == 0


def test_duckdb_streams_one_snapshot_repeatedly_and_reports_errors(db, table):
    duckdb = pytest.importorskip("duckdb")
    table.write_frame(duckdb.sql("select range as key, range as n from range(100)"))
    stream = table.scan(slices=4).to_stream()
    assert 0 < len(pa.RecordBatchReader.from_stream(stream).read_next_batch()) < 100
    fill(db, table, {f"z{n}": {f"only{n}": 1} for n in range(20)})
    for source in "stream", "stream join stream b using (n)":
        assert duckdb.sql(f"select count(*), sum(n) from {source}").fetchall() == [(100, 4950)]
    stream = table.scan(slices=4).to_stream()
    with pytest.raises(duckdb.Error, match="later rows"):
        duckdb.sql("select count(*) from stream").fetchall()


@in_both
async def test_a_job_ignores_row_order_and_rejects_other_values(connect, solo, table, monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_ROWS", 2)
    own = (await connect(solo.http)).table(table._id)
    frame = pa.table({"key": list("abc"), "n": [1, 2, 3], "other": [4, 5, 6]})
    await done(own.write_frame(frame, value="n", job="load"))
    table.put("a", "later")
    await done(own.write_frame(frame.take([2, 1, 0]), value="n", job="load"))
    assert table.get("a").value == "later"
    with pytest.raises(skeindb.Refused, match="job 'load' .* use a new job name"):
        await done(own.write_frame(frame, value="other", job="load"))
    await done(own.write_frame(frame, key="other", value="n", job="load"))
    assert [row.key for row in table.scan(pick="between")] == list("456aabc")


def test_a_job_fills_a_table_that_another_client_has_recreated(solo, db):
    table = db.table(f"t{uuid4().hex}")
    with skeindb.connect(solo.http) as other:
        for _ in range(2):
            other.create_table(table.name)
            assert table.write_frame(pa.table({"key": ["a"]}), job="load") == table.count() == 1
            other.drop_table(table.name)


@in_both
async def test_a_job_looks_up_its_table_once(connect, solo, db, monkeypatch):
    own = (await connect(solo.http)).table(db.create_table(f"t{uuid4().hex}").name)
    monkeypatch.setattr(bulk, "BATCH_ROWS", 1)
    monkeypatch.setattr(bulk, "Topology", topology := Mock(wraps=bulk.Topology))
    assert await done(own.write_frame(pa.table({"key": list("abc")}), job="load")) == 3
    assert topology.call_count == 1


def test_a_frame_stores_the_output_of_the_model(db, table):
    @dataclass
    class Booking:
        start: datetime
        status: str = "open"
        id: UUID = field(default_factory=uuid4)

    typed = db.table(table._id, model=Booking)
    frame = pa.table({"key": ["a"], "start": ["2027-01-01T12:00:00+02:00"]})
    with pytest.raises(skeindb.Invalid, match="different value each time"):
        typed.write_frame(frame, job="load")
    with pytest.raises(skeindb.Invalid, match="microseconds"):
        typed.write_frame(pa.table({"key": ["a"], "start": ["2027-01-01T10:00:00.000000001Z"]}))
    typed.write_frame(frame)
    id = str(typed.get("a").value.id)
    for _ in range(2):
        typed.write_frame(frame.append_column("id", [[id]]), job="load")
    stored = {"start": "2027-01-01T10:00:00.000000Z", "status": "open", "id": id}
    assert [row.value for row in table.history("a")] == [stored, stored]


def test_a_column_that_the_model_would_discard_is_rejected(db, table):
    @dataclass
    class Ticket:
        priority: int = 3

    typed = db.table(table._id, model=Ticket)
    with pytest.raises(skeindb.Invalid, match="position 0.*no field 'priorty'"):
        typed.write_frame(pa.table({"id": [7], "priorty": [7]}), key="id")
    assert not typed.get("7")
    typed.write_frame(pa.table({"id": [7], "priority": [1], "unused": [None]}), key="id")
    assert table.get("7").value == {"priority": 1}


def test_a_scanned_frame_is_written_back_with_its_field_names(db, table):
    names = ["value.time", "time", "key", "author", "value.deleted", "value.other"]
    value = {name: number for number, name in enumerate(names)}
    fill(db, table, {"a": value, "b": {}})
    frame = table.scan().to_arrow()
    with pytest.raises(skeindb.Invalid, match="'time' and 'value.time'"):
        table.write_frame(frame)
    table.write_frame(frame.drop_columns("time"))
    assert [row.value for row in table.scan()] == [value, {}]
