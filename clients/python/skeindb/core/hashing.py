"""The hashes that pick the cohort of a row and of a transaction (MurmurHash3_x86_32)."""

from __future__ import annotations

import os
import struct
import time

_M = 0xFFFFFFFF
_C1, _C2, _F1, _F2, _ADD = 0xCC9E2D51, 0x1B873593, 0x85EBCA6B, 0xC2B2AE35, 0xE6546B64
_UNDO_C1, _UNDO_C2, _UNDO_F1, _UNDO_F2, _UNDO_5 = (
    pow(odd, -1, 1 << 32) for odd in (_C1, _C2, _F1, _F2, 5)
)
_PARTITIONED = range(0xFFFFFFFF20000000, 0xFFFFFFFF30000000)
"""The IDs of partitioned tables. The low byte is the separator."""


def _mix(words: tuple[int, ...]) -> int:
    h = 0
    for word in words:
        word = word * _C1 & _M
        h ^= (word << 15 | word >> 17) * _C2 & _M
        h = ((h << 13 | h >> 19) * 5 + _ADD) & _M
    return h


def _finish(h: int, length: int) -> int:
    h ^= length
    h = (h ^ h >> 16) * _F1 & _M
    h = (h ^ h >> 13) * _F2 & _M
    return h ^ h >> 16


def partition_key(table: int, key: bytes) -> bytes | None:
    """A key through its first separator, or `None` if it has none or the table has none."""
    end = key.find(table & 0xFF) + 1 if table in _PARTITIONED else 0
    return key[:end] or None


def row_hash(table: int, key: bytes) -> int:
    """The low bits pick the row's cohort and slice."""
    if table in _PARTITIONED:
        table, key = 0, partition_key(table, key) or key
    whole = len(key) // 4
    h = _mix((table & _M, table >> 32, len(key), *struct.unpack_from(f"<{whole}I", key)))
    tail = int.from_bytes(key[4 * whole :], "little") * _C1 & _M
    return _finish(h ^ (tail << 15 | tail >> 17) * _C2 & _M, 12 + len(key))


def _words(id: int) -> tuple[int, ...]:
    count = max(1, (id.bit_length() + 31) // 32)
    return struct.unpack(f">{count}I", id.to_bytes(4 * count, "big"))


def anchor(id: int) -> int:
    """The low bits pick the cohort that records the transaction's outcome."""
    words = _words(id)
    return _finish(_mix(words), 4 * len(words))


def with_anchor(id: int, wanted: int) -> int:
    """Replaces the last four bytes of the ID by running the hash backwards from `wanted`."""
    words = _words(id)
    h = (wanted ^ wanted >> 16) * _UNDO_F2 & _M
    h = (h ^ h >> 13 ^ h >> 26) * _UNDO_F1 & _M
    h = ((h ^ h >> 16 ^ 4 * len(words)) - _ADD) * _UNDO_5 & _M
    word = (_mix(words[:-1]) ^ (h >> 13 | h << 19)) * _UNDO_C2 & _M
    return id >> 32 << 32 | (word >> 15 | word << 17) * _UNDO_C1 & _M


def new_id(row: int | None = None) -> str:
    """Generates a timestamp-prefixed ID. Given a row hash, the ID maps to that row's cohort."""
    id = time.time_ns() // 1_000_000 << 112 | int.from_bytes(os.urandom(14), "big")
    return f"{id if row is None else with_anchor(id, row):040x}"
