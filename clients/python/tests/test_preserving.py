"""A read-modify-write through a model changes only what the program has changed."""

import copy
import pickle
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from decimal import Decimal

import pytest

import skeindb

STORED = (
    '{"logins":1,"totp":{"id":12345678901234567.89},"score":33.333333333333333333,"rank":7,'
    '"price":19.5,"joined":"2027-01-01T12:00:00+02:00",'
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
        ('"7.50"', '"8.50"'),
    ]:
        store(plain, STORED.replace("19.5", old))
        assert users.get("a").value.price == Decimal(old.strip('"'))
        db.transact(pay)
        assert text(users) == STORED.replace("19.5", new)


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
