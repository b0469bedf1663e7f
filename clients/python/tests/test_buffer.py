"""A transaction's write buffer, against a model that applies each operation at once."""

import random
from itertools import product

import pytest

import skeindb
from skeindb.core import range_reads

BASIC = "get", "put", "create", "delete"
ALL = *BASIC, "add", "take", "add_other", "patch", "upsert", "clear"
SEQUENCES = [
    (*first, *rest)
    for first in ((), ("get",))
    for rest in [*product(ALL, repeat=2), *product(BASIC, repeat=3)]
] + [("create", "delete", it) for it in ALL]


class Refusal(Exception):
    pass


def modelled(rows, name, key, number):
    """Applies an operation to a dict, and returns what it reads."""
    value = rows.get(key)
    if name == "create" and value is not None:
        raise Refusal("collision")
    if name in ("take", "patch") and value is None:
        raise Refusal("row-not-found")
    if name == "take" and value.get("n", 0) < 2:
        raise Refusal("change-refused")
    if name in ("put", "create"):
        rows[key] = {"n": number + 1}
    elif name in ("add", "take", "add_other"):
        field, by = {"add": ("n", 1), "take": ("n", -2), "add_other": ("m", 1)}[name]
        rows[key] = {**(value or {}), field: (value or {}).get(field, 0) + by}
    elif name in ("patch", "upsert"):
        rows[key] = {**(value or {}), name: number}
    elif name in ("delete", "clear"):
        for it in [it for it in rows if it == key or name == "clear" and it[:-1] == key[:-1]]:
            del rows[it]
    return value if name == "get" else None


def perform(tx, table, name, key, number):
    return {
        "get": lambda: tx.get(table, key).value,
        "put": lambda: tx.put(table, key, {"n": number + 1}),
        "create": lambda: tx.create(table, key, {"n": number + 1}),
        "delete": lambda: tx.delete(table, key),
        "add": lambda: tx.add(table, key, at="/n", create=True),
        "take": lambda: tx.add(table, key, -2, at="/n", min=0),
        "add_other": lambda: tx.add(table, key, at="/m", create=True),
        "patch": lambda: tx.patch(table, key, {"patch": number}),
        "upsert": lambda: tx.patch(table, key, {"upsert": number}, create=True),
        "clear": lambda: tx.delete_range(table, prefix=key[:-1]),
    }[name]()


@pytest.mark.parametrize("part", range(4))
@pytest.mark.parametrize("before", [None, {"n": 3}])
def test_merged_operations_keep_their_preconditions(db, table, before, part):
    cases = {f"{number:03}/k": it for number, it in enumerate(SEQUENCES) if number % 4 == part}
    rows = dict.fromkeys(cases, before) if before else {}
    db.transact(lambda tx: [tx.put(table, *row) for row in rows.items()])
    for key, sequence in cases.items():
        after, steps = dict(rows), [(name, key, number) for number, name in enumerate(sequence)]
        try:
            expected = [modelled(after, *step) for step in steps]
        except Refusal as refusal:
            expected, kind = None, str(refusal)
        try:
            read = db.transact(lambda tx, steps=steps: [perform(tx, table, *it) for it in steps])
        except skeindb.Refused as error:
            assert expected is None and error.status in (404, 409), sequence
            assert error.kind == kind or sequence[0] != "create", sequence
        else:
            assert read == expected, sequence
            rows = after
    assert {row.key: row.value for row in table.scan()} == rows


@pytest.mark.parametrize("seed", range(3))
def test_range_reads_see_the_earlier_writes(db, table, monkeypatch, seed):
    monkeypatch.setattr(range_reads, "PAGE_ROWS", 2)
    draw, keys = random.Random(seed), ["".join(it) for it in product("abc", "123")]
    rows = {}

    def run(tx):
        after = dict(rows)
        for number in range(8):
            name = draw.choice(["put", "put", "delete", "add", "add_other", "upsert", "clear"])
            step = name, draw.choice(keys), number
            modelled(after, *step)
            perform(tx, table, *step)
            start, end = draw.choice(["", *keys[:5]]), draw.choice([None, *keys[3:]])
            reverse, limit = draw.random() < 0.5, draw.choice([None, 1, 3])
            found = sorted(it for it in after.items() if start <= it[0] < (end or "z"))
            if number % 2:
                assert tx.count(table, start=start, end=end) == len(found)
                assert [it.value for it in tx.get_many(table, keys)] == [*map(after.get, keys)]
            else:
                scan = tx.scan(table, start=start, end=end, reverse=reverse, limit=limit)
                assert [(it.key, it.value) for it in scan] == found[:: -1 if reverse else 1][:limit]
        return after

    for _ in range(6):
        rows = db.transact(run)
        assert {row.key: row.value for row in table.scan()} == rows


@pytest.mark.parametrize(
    "value, change",
    [
        ('{"a":[1,{"b~/":2.0}],"id":12345678901234567890.5}', {"at": "/a/1/b~0~1"}),
        ('{"a":[1]}', {"at": "/a/1"}),
        ('{"a":{}}', {"at": "/a/b"}),
        ('{"a":{}}', {"at": "/b/c"}),
        ('{"a":null}', {"at": "/a"}),
        ("true", {}),
        ("1.5", {}),
        ("1e2", {"max": 101}),
        ("9223372036854775807", {}),
        ('{"a":{"b":1},"c":[1]}', {"patch": {"a": {"b": None}, "c": {"d": None, "e": 1}}}),
    ],
)
def test_an_own_update_has_the_result_of_the_server(db, table, value, change):
    def outcome(target, *arguments):
        try:
            (target.patch if "patch" in change else target.add)(*arguments, **change)
            return repr(target.get(*arguments).value)
        except skeindb.Refused as error:
            return error.kind

    def run(tx):
        tx.put(table, "own", skeindb.Blob(value.encode(), "application/json"))
        return outcome(tx, table, "own")

    table.put("stored", skeindb.Blob(value.encode(), "application/json"))
    assert db.transact(run) == outcome(table, "stored")


def test_updates_of_an_own_write_keep_the_spelling_of_numbers(db, table):
    def run(tx):
        tx.put(table, "a", skeindb.Blob(b'{"p":19.90,"e":1e3,"n":1}', "application/json"))
        tx.add(table, "a", at="/n")
        for key in "a", "b":
            tx.patch(table, key, {"q": skeindb.ExactFloat("21.50")}, create=True)
            tx.patch(table, key, {"r": 1}, create=True)

    db.transact(run)
    assert table.get("a").raw.data == b'{"p":19.90,"e":1e3,"n":2,"q":21.50,"r":1}'
    assert table.get("b").raw.data == b'{"q":21.50,"r":1}'


def test_merged_updates_keep_the_ttl_and_the_order(db, table):
    table.put("kept", {"a": {"b": 1}}, expires="1h")
    table.put("listed", [])

    def run(tx):
        tx.patch(table, "kept", {"a": None})
        tx.patch(table, "kept", {"a": {"c": 2}})
        tx.add(table, "new", expires="2h")
        tx.add(table, "new")
        for number in 1, 2:
            tx.patch(table, "listed", [{"op": "add", "path": "/-", "value": number}])
        with pytest.raises(skeindb.Invalid, match="JSON Patch"):
            tx.get(table, "listed")

    db.transact(run)
    found = [
        (it.value, it.expires and round((it.expires - it.time) / 3.6e9)) for it in table.scan()
    ]
    assert found == [({"a": {"c": 2}}, 1), ([1, 2], None), (2, 2)]
