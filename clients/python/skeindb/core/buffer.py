"""A transaction's uncommitted writes, merged into at most one operation for each row."""

from __future__ import annotations

from functools import reduce
from typing import NamedTuple

from ..errors import Collision
from .batch import Op, RangeOp
from .cache import Name
from .patches import applied, combined
from .values import Blob, KeyRange, Large, TableName, key_text

Stored = Blob | Large | None


def _ttl_after(before: Op, expires: str | None) -> str | None:
    """Resolves the TTL modes that refer to an earlier write, which is never sent."""
    *ttl, last = (expires or "").split() or [""]
    if last == "if-new" or last == "keep" and not ttl:
        return (" ".join(ttl) or None) if before.kind == "delete" else before.expires
    return expires


class Pending(NamedTuple):
    """What a transaction has done to one row."""

    changes: tuple[Op, ...] = ()
    """Partial updates of the stored value. They must succeed even if `write` replaces it."""
    write: Op | None = None

    def changed(self, stored: Stored) -> Stored:
        return reduce(lambda raw, change: applied(change, raw), self.changes, stored)

    def value(self, stored: Stored) -> Stored:
        return self.write.raw if self.write else self.changed(stored)

    def last(self) -> Op | None:
        return self.write or (self.changes[-1] if self.changes else None)


class Buffer:
    def __init__(self) -> None:
        self.rows: dict[Name, Pending] = {}
        self.deletions: list[RangeOp] = []
        self.undone: dict[Name, Op] = {}
        """The creations of rows that were then deleted. The rows must still not have existed."""

    def __bool__(self) -> bool:
        return bool(self.rows or self.deletions)

    def is_deleted(self, name: Name) -> bool:
        """Whether a range deletion covers the stored row."""
        return any(it.covers(name) for it in self.deletions)

    def pending(self, table: TableName, key: bytes) -> Pending:
        name = (table.name, key)
        if name not in self.rows and self.is_deleted(name):
            return Pending(write=Op(table, key, "delete"))
        return self.rows.get(name, Pending())

    def creation(self, name: Name) -> Op | None:
        """The operation that requires the stored row to be missing, if there is one."""
        write = self.rows.get(name, Pending()).write
        return write if write and write.kind == "create" else self.undone.get(name)

    def within(self, table: TableName, keys: KeyRange) -> dict[bytes, Pending]:
        return {
            key: it for (name, key), it in self.rows.items() if name == table.name and keys.has(key)
        }

    def remaining(self, table: TableName, keys: KeyRange) -> list[KeyRange]:
        """The parts of a range that no range deletion covers, in ascending order."""
        parts = [] if keys.is_empty() else [keys]
        for it in self.deletions:
            if it.table.name == table.name:
                parts = [rest for part in parts for rest in part.without(it.keys)]
        return parts

    def write(self, new: Op) -> None:
        name, pending, kind = new.name, self.pending(new.table, new.key), new.kind
        if before := pending.last():
            if kind == "create" and before.kind != "delete":
                detail = f"This transaction has already written the row {key_text(new.key)!r}."
                raise Collision(409, "collision", detail, "")
            if (before.kind, kind) == ("create", "delete"):
                self.undone[name] = before
            elif kind != "delete":
                must_be_new = before.kind == "create" or name in self.undone
                self.undone.pop(name, None)
                kind = "create" if must_be_new else "update"
            new = new._replace(kind=kind, expires=_ttl_after(before, new.expires))
        self.rows[name] = pending._replace(write=new)

    def change(self, new: Op) -> None:
        """Adds a partial update. If the value is known, the update becomes a write."""
        pending, expires = self.pending(new.table, new.key), new.expires or "keep"
        if pending.write:
            self.write(
                Op(new.table, new.key, "update", applied(new, pending.write.raw), None, expires)
            )
            return
        *earlier, last = pending.changes or [None]
        new = new._replace(expires=_ttl_after(last, expires) if last else expires)
        if last and (both := combined(last, new)):
            changes = (*earlier, both._replace(expires=new.expires))
        else:
            changes = (*pending.changes, new)
        self.rows[new.name] = Pending(tuple(it for it in changes if it))

    def delete_range(self, deletion: RangeOp) -> None:
        if not deletion.keys.is_empty():
            for key in self.within(deletion.table, deletion.keys):
                self.write(Op(deletion.table, key, "delete"))
            self.deletions.append(deletion)

    def hits(self, reads: list[RangeOp]) -> bool:
        """Whether these writes could change the result of one of the reads."""
        return any(
            any(map(read.covers, self.rows)) or any(map(read.overlaps, self.deletions))
            for read in reads
        )
