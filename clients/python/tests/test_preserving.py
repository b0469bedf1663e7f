"""A read-modify-write through a model changes only what the program has changed."""

import copy
import pickle
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime, timedelta
from decimal import Decimal

import pytest

import skeindb

STORED = (
    '{"logins":1,"totp":{"id":12345678901234567.89},"score":33.333333333333333333,"rank":7,'
    '"price":19.50,"x":1e3,"joined":"2027-01-01T12:00:00+02:00",'
    '"homes":[{"city":"Oslo","floor":1},{"city":"Rome"},{"city":"Bern","floor":3}]}'
)


@dataclass(frozen=True, slots=True, order=True)
class Home:
    city: str


@dataclass
class User:
    logins: int
    score: float
    rank: float
    price: Decimal
    joined: datetime
    homes: list[Home] = field(default_factory=list)
    nickname: str | None = None


@dataclass
class Line:
    n: int


@dataclass
class Cart:
    lines: list[Line]


try:
    import pydantic
except ImportError:
    pydantic = None
else:

    class PydanticHome(pydantic.BaseModel):
        city: str

    class PydanticUser(pydantic.BaseModel):
        logins: int
        score: float
        rank: float
        price: Decimal
        joined: datetime
        homes: list[PydanticHome] = []
        nickname: str | None = None

    class Mixed(PydanticUser):
        homes: list[Home] = []

    class MixedCart(pydantic.BaseModel):
        lines: list[Line]


def changed(value, **changes):
    is_pydantic = hasattr(value, "model_copy")
    return value.model_copy(update=changes) if is_pydantic else replace(value, **changes)


def store(table, text):
    table.put("a", skeindb.Blob(text.encode(), "application/json"))


def text(table):
    return table.get("a").raw.data.decode()


@pytest.fixture(params=["User", "PydanticUser", "Mixed"])
def users(request, db, table):
    if request.param != "User":
        pytest.importorskip("pydantic")
    store(table, STORED)
    return db.table(table._id, model=globals()[request.param])


@pytest.mark.parametrize(
    "duplicate", [lambda it: it, changed, copy.deepcopy, lambda it: pickle.loads(pickle.dumps(it))]
)
def test_an_instance_and_its_copies_keep_what_the_model_lacks(users, duplicate):
    for read in lambda: users.get("a"), lambda: next(iter(users.scan())):
        user = duplicate(read().value)
        user.logins += 1
        users.put("a", user)
    assert text(users) == STORED.replace('"logins":1', '"logins":3')


def test_nested_instances_keep_their_own_fields(users, table):
    user = users.get("a").value
    oslo, _, bern = user.homes
    users.put("a", changed(user, homes=[bern, oslo], price=Decimal("20.00")))
    users.put("a", changed(user := users.get("a").value, homes=[changed(bern, city="Biel"), oslo]))
    stored = table.get("a").value
    assert stored["homes"] == [{"city": "Biel", "floor": 3}, {"city": "Oslo", "floor": 1}]
    assert stored["price"] == 20
    users.put("a", changed(user, homes=[type(oslo)(city="Nice")]))
    assert table.get("a").value["homes"] == [{"city": "Nice"}]


def test_a_rebuilt_value_keeps_the_fields_of_the_row_that_it_updates(db, users):
    def rebuilt(user):
        return users._model(**{**vars(user), "logins": user.logins + 1})

    def count(tx):
        for _ in range(2):
            tx.put(users, "a", rebuilt(tx.get(users, "a").value))

    db.transact(count)
    row = users.get("a")
    db.commit(skeindb.Batch().put(users, "a", rebuilt(row.value), unchanged=row))
    assert text(users) == STORED.replace('"logins":1', '"logins":4')
    users.put("a", rebuilt(row.value))
    assert "totp" not in text(users), "a blind write replaces the row"


def test_the_origin_of_an_instance_is_invisible(db, table):
    store(table, '{"city":"Oslo","floor":1}')
    home, plain = db.table(table._id, model=Home).get("a").value, Home("Oslo")
    assert home == plain == home and plain in {home} and Home("Bern") < home < Home("Rome")
    assert isinstance(home, Home) and (repr(home), asdict(home)) == (repr(plain), asdict(plain))
    table.put("a", {"wrapped": [home]})
    assert text(table) == '{"wrapped":[{"city":"Oslo","floor":1}]}'


def test_a_field_that_a_validator_has_renamed_is_not_kept(db, table):
    pytest.importorskip("pydantic")

    class Renamed(pydantic.BaseModel):
        full_name: str = pydantic.Field(alias="fullName")

        @pydantic.model_validator(mode="before")
        @classmethod
        def upgrade(cls, data):
            return {"fullName": data["name"]} if "name" in data else data

    store(table, '{"name":"Ann","totp":"x"}')
    people = db.table(table._id, model=Renamed)
    people.put("a", changed(people.get("a").value, full_name="Anna"))
    assert text(table) == '{"fullName":"Anna","totp":"x"}'


def test_a_decimal_that_was_stored_as_a_number_is_exact_and_stays_a_number(db, users):
    def pay(tx):
        tx.put(users, "a", changed(user := tx.get(users, "a").value, price=user.price + 1))

    plain = db.table(users._id)
    for old, new in [
        ("0.12345678901234567890123", "1.12345678901234567890123"),
        ("7", "8"),
        ("19.90", "20.90"),
        ('"7.50"', '"8.50"'),
    ]:
        store(plain, STORED.replace("19.50", old))
        assert users.get("a").value.price == Decimal(old.strip('"'))
        db.transact(pay)
        assert text(users) == STORED.replace("19.50", new)


def test_nested_decimals_are_exact_and_stay_numbers(db, table):
    pytest.importorskip("pydantic")

    class Ledger(pydantic.BaseModel):
        sums: dict[str, list[Decimal | None]]

    class Vague(pydantic.BaseModel):
        sums: dict[str, list[str | Decimal]]

    store(table, '{"sums":{"x":[0.12345678901234567890123]}}')
    with pytest.raises(skeindb.Decode, match="round"):
        _ = db.table(table._id, model=Vague).get("a").value
    ledgers = db.table(table._id, model=Ledger)
    ledger = ledgers.get("a").value
    ledger.sums["x"].append(ledger.sums["x"][0] + 1)
    ledgers.put("a", ledger)
    assert text(table) == '{"sums":{"x":[0.12345678901234567890123,1.12345678901234567890123]}}'


def increment(lines):
    for it in lines:
        it.n += 1


@pytest.mark.parametrize("model", ["Cart", "MixedCart"])
@pytest.mark.parametrize(
    "before, edit, after",
    [
        ("1a 2b", increment, "2a 3b"),
        ("1 2b", increment, "2 3b"),
        ("1a 2b", list.reverse, "2b 1a"),
        ("1a 1b", lambda it: it.pop(0), "1b"),
        ("1a 2b", lambda it: (it.pop(0), it.append(Line(1))), "2b 1"),
        ("1 2b", lambda it: (it.pop(), increment(it)), "2"),
        ("1a", lambda it: (increment(it), it.append(Line(7))), "2a 7"),
    ],
)
def test_the_dataclasses_in_a_list_keep_their_own_fields(db, table, model, before, edit, after):
    def value(lines):
        return {"lines": [{"n": int(n), **dict.fromkeys(rest, 0)} for n, *rest in lines.split()]}

    def run(tx):
        cart = copy.deepcopy(tx.get(carts, "a").value)
        edit(cart.lines)
        tx.put(carts, "a", cart)

    if model != "Cart":
        pytest.importorskip("pydantic")
    carts = db.table(table._id, model=globals()[model])
    table.put("a", value(before))
    db.transact(run)
    assert table.get("a").value == value(after)


@pytest.mark.filterwarnings("error")
def test_a_dataclass_with_types_that_only_pydantic_loads_keeps_its_fields(db, table):
    pytest.importorskip("pydantic")

    @dataclass
    class Leg:
        stops: set[int]
        wait: timedelta
        fare: Decimal

    class Trip(pydantic.BaseModel):
        legs: dict[str, tuple[Leg | Line | None, ...]]

    leg = '{"stops":[2,1],"wait":60,"fare":1.10,"id":7}'
    store(table, f'{{"legs":{{"out":[null,{leg}]}}}}')
    trips = db.table(table._id, model=Trip)
    trip = trips.get("a").value
    trip.legs = {"back": (replace(trip.legs["out"][1], fare=Decimal("2.20")),)}
    trips.put("a", trip)
    assert text(table) == f'{{"legs":{{"back":[{leg.replace("1.10", "2.20")}]}}}}'


def test_elements_without_an_origin_do_not_swap_their_fields(db, table):
    pytest.importorskip("pydantic")
    from typing_extensions import TypedDict

    class Item(TypedDict):
        n: int

    class Order(pydantic.BaseModel):
        items: list[Item]

    table.put("a", {"items": [{"n": 1, "sku": "x"}, {"n": 2, "sku": "y"}]})
    orders = db.table(table._id, model=Order)
    order = orders.get("a").value
    with pytest.raises(skeindb.Invalid, match="which element"):
        orders.put("a", changed(order, items=[{"n": 2}, {"n": 3}]))
    orders.put("a", changed(order, items=[{"n": 2}]))
    assert table.get("a").value == {"items": [{"n": 2, "sku": "y"}]}


def test_models_keep_the_spelling_of_numbers_and_read_plain_floats(db, users, table):
    store(table, stored := STORED.replace('"rank":7', '"rank":7.10'))
    with users.watch(since=table.get("a").time - 1) as watch:
        for row in users.get("a"), users.scan().first(), next(watch):
            assert (type(row.value.rank), str(row.value.price)) == (float, "19.50")
            users.put("a", changed(row.value, logins=2))
            assert text(table) == stored.replace('"logins":1', '"logins":2')


def test_a_write_that_knows_its_row_keeps_the_spelling_of_plain_floats(db, table):
    def edited(value):
        assert type(value["p"]) is float
        return {**value, "l": value["l"][1:], "q": value["q"] + 1}

    store(table, '{"p":19.90,"l":[1.10,2.20,3e0],"q":1.50,"z":-0.00}')
    db.transact(lambda tx: tx.put(table, "a", edited(tx.get(table, "a").value)))
    table.put("a", edited((row := table.get("a")).value), unchanged=row)
    assert text(table) == '{"p":19.90,"l":[3e0],"q":3.5,"z":-0.00}'


@pytest.mark.parametrize("number", ["nan", "1_0", ".5", "+1", " 1", "01", 1.5])
def test_an_exact_float_is_the_text_of_a_json_number(number):
    with pytest.raises(skeindb.Invalid):
        skeindb.ExactFloat(number)


def test_unknown_fields_follow_elements_that_a_validator_sorts(db, table):
    pydantic = pytest.importorskip("pydantic")

    class Item(pydantic.BaseModel):
        rank: int

    class Shelf(pydantic.BaseModel):
        items: list[Item]

        @pydantic.field_validator("items")
        @classmethod
        def by_rank(cls, items):
            return sorted(items, key=lambda it: it.rank)

    table.put("a", {"items": [{"rank": 2, "u": "two"}, {"rank": 1, "u": "one"}]})
    shelves = db.table(table._id, model=Shelf)
    shelf = shelves.get("a").value
    shelf.items[1].rank = 3
    shelves.put("a", shelf)
    assert table.get("a").value == {"items": [{"rank": 1, "u": "one"}, {"rank": 3, "u": "two"}]}
