"""Numbers keep their spelling, although they are read as plain floats."""

import pytest

import skeindb
from skeindb.core import exact_json, recent


def put_text(table, key, text):
    table.put(key, skeindb.Blob(text.encode(), "application/json"))


@pytest.mark.parametrize("number", ["19.90", "1.0", "-0.0", "1E3", "0.00001", f"{10**16}.0"])
def test_a_plain_put_keeps_the_spelling_of_the_numbers_that_were_read(db, table, number):
    for read in table.get, lambda key: table.get_many([key])[0], lambda _: table.scan().first():
        for spelled in number, repr(float(number)):
            put_text(table, "k", f'{{"n":1,"p":[{spelled}]}}')
            value = read("k").value
            assert type(value["p"][0]) is float
            db.table(table.name).put("k", {**value, "n": 2})
            assert table.get("k").raw.data.decode() == f'{{"n":2,"p":[{spelled}]}}'


def test_only_the_last_rows_are_remembered():
    rows, text = recent.RecentRows(), b" " * (1 << 20)
    for key in map(str, range(12)):
        rows.note("t", text, [key], [key])
    assert [rows.find("t", it) for it in ("0", "8", "11")] == [None, "8", "11"]


def test_a_model_uses_the_fast_decoder_unless_a_number_has_a_spelling(monkeypatch):
    plain = "[" + "19.9,1.0,0.001," * 50
    for number in "19.90", "0.00001", "1e3", "0.1000000000000000055":
        assert repr(exact_json.from_json(f"{plain}{number}]", spelled=True)[-1]) == number
    monkeypatch.setattr(exact_json, "_decode_spelled", None)
    assert exact_json.from_json(f"{plain}2.5]", spelled=True)[-4:] == [19.9, 1.0, 0.001, 2.5]
