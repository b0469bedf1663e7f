"""A value is stored faithfully or rejected."""

import copy
import io
import json
import pickle
import random
import struct
from collections import OrderedDict
from dataclasses import make_dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest
from shells import done, each, in_both, listed
from test_vectors import load

import skein_app
import skeindb
from skeindb.core import batch, values

VECTORS = load("values")


def rewritten(text):
    """The text after a round trip through the client, and through the worker for apps."""
    value = values.decode(skeindb.Blob(text.encode(), values.JSON))
    return values.encode(value).data.decode(), skein_app._json(skein_app._parse(text))


@pytest.mark.parametrize("vector", VECTORS["numbers"], ids=lambda it: it["text"])
def test_numbers_keep_their_value(vector):
    number = values.decode(skeindb.Blob(vector["text"].encode(), values.JSON))
    if vector["kind"] == "ordinary":
        assert type(number) in (int, float)
        assert {Decimal(it) for it in rewritten(vector["text"])} == {Decimal(vector["text"])}
    else:
        for text in vector["text"], f'["{"x" * 1000}",{vector["text"]}]':
            assert set(rewritten(text)) == {text}
        assert {str(copy.deepcopy(number)), str(pickle.loads(pickle.dumps(number)))} == {
            vector["text"]
        }


@in_both
async def test_every_kind_of_read_can_be_written_back(connect, solo, table):
    table = (await connect(solo.http)).table(table._id)
    for key, text in zip("abcdefghijklmnop", VECTORS["documents"], strict=False):
        await done(table.put(key, skeindb.Blob(text.encode(), values.JSON)))
        for row in [
            await done(table.get(key)),
            *await done(table.get_many([key])),
            *await listed(table.scan(prefix=key)),
            await anext(each(table.watch(since=0, prefix=key))),
        ]:
            await done(table.put("~", {**row.value, "n": 2}))
            found = (await done(table.get("~"))).raw.data.decode()
            assert found == text.replace('"n":1', '"n":2')


@pytest.mark.parametrize("vector", VECTORS["instants"], ids=lambda it: it["given"])
def test_all_forms_of_an_instant_have_one_text(vector, table):
    pandas = pytest.importorskip("pandas")
    forms = [pandas.Timestamp(vector["given"])]
    if not forms[0].nanosecond:
        forms.append(datetime.fromisoformat(vector["given"]))
    for form in forms:
        frame = pandas.DataFrame({"key": ["a"], "at": [form]})
        if vector["text"] is None:
            with pytest.raises(skeindb.Invalid):
                values.encode(form)
            with pytest.raises(skeindb.Invalid):
                table.write_frame(frame)
        else:
            table.write_frame(frame)
            assert table.get("a").value == {"at": vector["text"]}
            assert values.encode(form).data.decode() == json.dumps(vector["text"])
            assert skein_app._json(form) == json.dumps(vector["text"])


def test_other_types_and_keys_are_rejected():
    (circular := []).append(circular)
    texts = ["".join(map(chr, it)) for it in VECTORS["rejectedStrings"]]
    keys = [{it: 0} for it in (1, 1.5, True, None, (1,), date.min, *texts)]
    others = [{1}, range(3), iter([]), io.BytesIO(), ValueError(), 1j, int, b"", time(tzinfo=UTC)]
    for value in circular, *texts, *keys, *others:
        for wrapped in [value], OrderedDict(a=(value,)), [skeindb.ExactFloat("1e400"), value]:
            with pytest.raises(skeindb.Invalid):
                values.encode(wrapped)
    with pytest.raises(TypeError, match="key 1"):
        skein_app._json([{1: 0}])


def test_a_pydantic_infinity_is_not_stored_as_null():
    pydantic = pytest.importorskip("pydantic")
    with pytest.raises(skeindb.Invalid):
        values.encode(pydantic.create_model("Limit", it=(float, ...))(it=float("inf")))


UTC = timezone.utc
SCALARS = {
    bool: lambda r: r.random() < 0.5,
    int: lambda r: r.randint(-(10 ** r.randint(1, 40)), 10**40),
    float: lambda r: struct.unpack(">d", (r.getrandbits(64) & ~(1 << 52)).to_bytes(8, "big"))[0],
    str: lambda r: "".join(r.choices('a"\\\0\n é😀1e.', k=r.randint(0, 6))),
    Decimal: lambda r: Decimal(f"{r.getrandbits(120)}E{r.randint(-40, 5)}"),
    UUID: lambda r: UUID(int=r.getrandbits(128)),
    date: lambda r: date.fromordinal(r.randint(1, date.max.toordinal())),
    time: lambda r: time(r.randrange(24), microsecond=r.randrange(10**6)),
    timedelta: lambda r: timedelta(microseconds=r.randint(-(10 ** r.randint(0, 19)), 10**19)),
    datetime: lambda r: skeindb.to_datetime(r.randint(-(10**16), 10**17)).astimezone(
        timezone(timedelta(minutes=r.randint(-720, 720)))
    ),
}


def typed_value(r, depth=3):
    """Returns a random type, and a function that generates its values."""
    kind = r.randrange(5 if depth else 1)
    if kind == 0:
        return r.choice([*SCALARS.items()])
    model, generate = typed_value(r, depth - 1)
    if kind == 1:
        return list[model], lambda r: [generate(r) for _ in range(r.randrange(4))]
    if kind == 2:
        return dict[str, model], lambda r: {SCALARS[str](r): generate(r) for _ in range(2)}
    if kind == 3:
        return model | None, lambda r: r.choice([None, generate(r)])
    other, generate_other = typed_value(r, depth - 1)
    pair = make_dataclass("Pair", [("one", model), ("other", other)])
    return pair, lambda r: pair(generate(r), generate_other(r))


def test_random_values_are_read_back_and_then_written_unchanged():
    for seed in range(400):
        r = random.Random(seed)
        model, generate = typed_value(r)
        table, value = values.TableName("t", model), generate(r)
        raw = batch.op(table, "k", "update", value).raw
        read = skeindb.Row(model, "k", raw, 0, 0, None).value
        assert read == value, f"seed {seed}"
        assert values.encode(read) == values.encode(values.decode(raw)) == raw, f"seed {seed}"


def test_times_are_accepted_as_on_the_command_line(table):
    midnight = 1769817600_000_000
    for at in date(2026, 1, 31), "2026-01-31", "2026-01-31T01:00:00+01:00", str(midnight):
        assert values.timestamp("at", at) == midnight
    then = skeindb.to_datetime(values.timestamp("at", "5d ago"))
    assert (datetime.now(UTC) - then).days == 5
    written = skeindb.to_datetime(table.put("a", 1).time)
    assert table.get("a", at=written.isoformat()).value == 1
    assert [it.value for it in table.history("a", since=date(1970, 1, 1))] == [1]
    for at in "soon", "2026-02-30", date(1969, 12, 31):
        with pytest.raises(skeindb.Invalid, match="at: "):
            table.get("a", at=at)


def test_a_subclass_is_stored_as_its_value_and_not_as_it_prints(table):
    class Money(Decimal):
        def __str__(self):
            return f"${self:.0f}"

    table.put("a", Money("1.25"))
    assert table.get("a").value == "1.25"
    with pytest.raises(skeindb.Invalid):
        table.put("a", skeindb.Blob("text", "text/plain"))
