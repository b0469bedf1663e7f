"""Typed values, and Python's types for times and IDs."""

import pickle
from collections import deque
from dataclasses import dataclass, field, replace
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Annotated, Literal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from shells import done, each, in_both, listed, transact

import skeindb

NOON = datetime(2026, 1, 1, 12, tzinfo=timezone.utc)


class Colour(Enum):
    RED = "red"


@dataclass(frozen=True)
class Order:
    id: UUID
    placed: datetime
    price: Decimal = Decimal("12345678901234567890.10")
    due: date = date(2026, 2, 1)
    wait: timedelta = timedelta(days=3, microseconds=1)
    state: Literal["open", "paid"] = "open"
    lines: dict[str, list[tuple[Colour, int]]] = field(default_factory=dict)
    replaces: "Order | None" = None


@pytest.fixture(params=["dataclass", "pydantic"])
def model(request):
    if request.param == "dataclass":
        return Order
    pydantic = pytest.importorskip("pydantic")

    class Strict(pydantic.BaseModel, strict=True):
        id: UUID
        placed: datetime
        price: Decimal = pydantic.Field(Decimal("0.10"), alias="unitPrice")

    return Strict


@in_both
async def test_a_model_applies_wherever_values_appear(connect, solo, model):
    solo.create_table(name := f"t{uuid4().hex}", index={"placed": "/placed", "id": "/id"})
    db = await connect(solo.http)
    table = db.table(name, model=model)
    # In ordinary ISO 8601 text, these would sort in the opposite order.
    east = (NOON - timedelta(hours=1)).astimezone(timezone(timedelta(hours=9)))
    times = east, NOON, NOON + timedelta(microseconds=1)
    a, b, c = orders = [model(id=UUID(int=n), placed=it) for n, it in enumerate(times)]
    await done(table.put(a.id, a))
    await done(db.commit(skeindb.Batch().create(table, b.id, b)))

    async def write(tx):
        assert not await done(tx.get(table, c.id))
        tx.put(table, c.id, c)
        return [await done(tx.get(table, it.id)) for it in orders]

    for rows in (
        await transact(db, write),
        [await done(table.get(it.id)) for it in orders],
        await done(table.get_many(it.id for it in orders)),
        await listed(table.scan()),
        await listed(table.query("placed", start=east)),
    ):
        assert [(row.key, row.value) for row in rows] == [(str(it.id), it) for it in orders]
    assert (await done(table.query("placed", NOON).first())).value == b
    assert (await done(table.query("id", c.id).first())).value == c
    await done(table.delete(a.id))
    assert [it.value for it in await listed(table.history(a.id))] == [None, a]
    changes = each(table.watch(since=0, prefix=a.id))
    assert [(await anext(changes)).value for _ in range(2)] == [a, None]


def test_nested_values_have_a_stable_json_form(db, table):
    order = Order(UUID(int=1), NOON, lines={"a": [(Colour.RED, 2)]})
    table.put("a", order)
    assert table.get("a").value == {
        "id": "00000000-0000-0000-0000-000000000001",
        "placed": "2026-01-01T12:00:00.000000Z",
        "price": "12345678901234567890.10",
        "due": "2026-02-01",
        "wait": 259200.000001,
        "state": "open",
        "lines": {"a": [["red", 2]]},
        "replaces": None,
    }
    typed, nested = db.table(table._id, model=Order), Order(uuid4(), datetime.now(), replaces=order)
    typed.put("b", nested)
    [part] = pickle.loads(pickle.dumps(typed.scan().parts()))
    assert [row.value for row in part.open()] == [order, nested]


def test_a_time_in_the_repeated_hour_of_autumn_is_stored(db, table, model):
    placed = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Oslo"))
    db.table(table._id, model=model).put("a", model(id=uuid4(), placed=placed))
    assert table.get("a").value["placed"] == "2026-10-25T01:30:00.000000Z"


def test_a_value_that_would_not_be_read_back_is_not_written(db, table):
    order = Order(uuid4(), NOON)
    for model, value, why in [
        (Order, replace(order, state="lost"), "state: expected one of"),
        (Order, replace(order, replaces=replace(order, id=1)), "replaces: id: expected str"),
        (Order, vars(order), "this dict would change"),
        (int, True, "expected int"),
        (bytes, "text", "expected bytes"),
        (set[int], {1}, "model: .* not a supported type"),
    ]:
        with pytest.raises(skeindb.Invalid, match=why):
            db.table(table._id, model=model).put("a", value)
    with pytest.raises(skeindb.Invalid, match="index key"):
        table.query("price", start=Decimal(9))
    assert table.count() == 0


def test_a_secret_is_not_stored_as_asterisks(db, table):
    pydantic = pytest.importorskip("pydantic")

    class Login(pydantic.BaseModel):
        password: pydantic.SecretStr

    for target in table, db.table(table._id, model=Login):
        with pytest.raises(skeindb.Invalid):
            target.put("a", Login(password="secret"))


def test_an_invalid_row_is_named_and_does_not_hide_other_rows(db, table, model):
    typed, order = db.table(table._id, model=model), model(id=uuid4(), placed=NOON)
    db.commit(skeindb.Batch().put(table, "a", {"id": 1}).put(typed, "b", order))
    with typed.watch(since=0) as watch:
        for bad, good in typed.get_many(["a", "b"]), typed.scan(), (next(watch), next(watch)):
            with pytest.raises(skeindb.Decode, match="row 'a' is not a valid"):
                _ = bad.value
            assert good.value == order


@in_both
async def test_datetimes_serve_as_timestamps_and_reads_report_the_expiry(connect, solo, table):
    db = await connect(solo.http, cache_bytes=1 << 20)
    table = db.table(table._id)
    time = (await done(table.put("a", 1))).time
    then, expiry = skeindb.to_datetime(time), time + 3600_000_000
    second = await done(table.put("a", 2, expires=then + timedelta(hours=1)))
    for at in second.time, None:
        assert 0 <= (await done(table.get("a", at=at))).expires - expiry < 1_000_000
    assert (await done(table.get_many(["a"])))[0].expires == expiry
    for at in then, then.astimezone().replace(tzinfo=None):
        row = await done(table.get("a", at=at))
        assert (row.value, row.read_time, row.expires) == (1, time, None)
    assert [it.value for it in await listed(table.scan(at=then))] == [1]
    assert [it.value for it in await listed(table.history("a", since=then))] == [2]
    assert await done(table.count(at=then - timedelta(microseconds=1))) == 0

    async def uncommitted(tx):
        tx.put(table, "a", 3, expires=60)
        return (await done(tx.get(table, "a"))).expires

    with pytest.raises(skeindb.Invalid, match="uncommitted"):
        await transact(db, uncommitted)


def test_pydantic_fields_that_would_be_lost_are_rejected(db, table):
    pydantic = pytest.importorskip("pydantic")
    pet, cat = (pydantic.create_model(name, name=(str, "")) for name in ("Pet", "Cat"))
    dog = pydantic.create_model("Dog", __base__=pet, breed=(str, ""))
    for definition, kept, lost in [
        ((str, pydantic.Field("", exclude=True)), "", "hash"),
        ((time, pydantic.Field(time(9), exclude=True)), time(9), time(10)),
        ((pet, ...), pet(), dog(breed="pug")),
        ((pet | cat, ...), pet(), cat()),
    ]:
        model = pydantic.create_model("Owner", it=definition)
        owners = db.table(table._id, model=model)
        owners.put("a", model(it=kept))
        with pytest.raises(skeindb.Invalid, match="would change"):
            owners.put("a", model(it=lost))


def test_a_custom_pydantic_field_needs_no_equality(db, table):
    pydantic = pytest.importorskip("pydantic")

    class Tag:
        def __init__(self, text):
            self.text = text

    codec = pydantic.PlainValidator(lambda it: Tag(it)), pydantic.PlainSerializer(lambda t: t.text)
    model = pydantic.create_model("Post", tag=(Annotated[Tag, codec[0], codec[1]], ...))
    db.table(table._id, model=model).put("a", model(tag="news"))
    assert table.get("a").value == {"tag": "news"}


def test_datetimes_are_normalised_in_every_pydantic_container(db, table):
    pydantic = pytest.importorskip("pydantic")
    oslo = ZoneInfo("Europe/Oslo")
    times = [datetime(2026, 10, 25, 2, n, fold=1, tzinfo=oslo) for n in range(10)]
    texts = [f"2026-10-25T01:0{n}:00.000000Z" for n in range(10)]
    for annotation, value, stored in [
        (set[datetime], set(times), texts),
        (frozenset[tuple[int, datetime]], {(1, times[0])}, [[1, texts[0]]]),
        (deque[datetime], deque(times), texts),
        (dict[int, datetime], {2: times[0], 1: times[1]}, {"2": texts[0], "1": texts[1]}),
        (dict[datetime, list[datetime]], {times[0]: times}, {texts[0]: texts}),
        (set[str], {"2026-01-01T12:00:00Z"}, ["2026-01-01T12:00:00Z"]),
    ]:
        model = pydantic.create_model("Times", at=(annotation, ...))
        db.table(table._id, model=model).put("a", model(at=value))
        assert table.get("a").value == {"at": stored}
    for annotation, value in (
        (set[pydantic.SecretStr], {"a"}),
        (dict[int, pydantic.SecretStr], {1: "a"}),
    ):
        with pytest.raises(skeindb.Invalid, match="asterisks"):
            table.put("a", pydantic.RootModel[annotation](value))
