"""A transaction's write buffer, against a model that applies each operation at once."""

from itertools import product

import pytest

import skeindb

OPERATIONS = "get", "put", "create", "delete"
SEQUENCES = [
    (*first, *rest)
    for first in ((), ("get",))
    for length in (2, 3)
    for rest in product(OPERATIONS, repeat=length)
]


def modelled(value, sequence):
    """Returns the values read and the final value, or `None` after a collision."""
    read = []
    for number, name in enumerate(sequence):
        if name == "create" and value is not None:
            return None
        if name == "get":
            read.append(value)
        else:
            value = None if name == "delete" else number
    return read, value


@pytest.mark.parametrize("before", [None, "old"])
def test_merged_operations_keep_their_preconditions(db, table, before):
    def run(tx, key, sequence):
        read = []
        for number, name in enumerate(sequence):
            arguments = [number] if name in ("put", "create") else []
            row = getattr(tx, name)(table, key, *arguments)
            read += [row.value] if name == "get" else []
        return read

    for number, sequence in enumerate(SEQUENCES):
        key = str(number)
        if before:
            table.put(key, before)
        try:
            read = db.transact(lambda tx, key=key, sequence=sequence: run(tx, key, sequence))
        except skeindb.Collision:
            assert modelled(before, sequence) is None, sequence
            assert table.get(key).value == before, sequence
        except skeindb.Invalid:
            writes = [it for it in sequence if it != "get"]
            assert "create" in writes and writes[-1] == "delete" and sequence[0] != "get"
            assert table.get(key).value == before, sequence
        else:
            assert (read, table.get(key).value) == modelled(before, sequence), sequence
