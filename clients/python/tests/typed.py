"""What a type checker tells users. `mypy --strict` fails if an ignored error does not occur."""

from dataclasses import dataclass
from uuid import uuid4

import skeindb
import skeindb.aio


def blocking(db: skeindb.Client) -> int | None:
    stock: skeindb.Table[int] = db.table("stock")
    stock.put("a", "text")  # type: ignore[arg-type]
    stock.put(1, 1)  # type: ignore[arg-type]
    stock.get("a").value + 1  # type: ignore[operator]
    sum(row.value for row in stock.scan())
    sum(row.value for row in stock.query("size", start=1))
    stock.query("size", None)  # type: ignore[arg-type]
    stock.upload("a", "text")  # type: ignore[arg-type]
    if download := stock.download("a"):
        stock.upload("b", download, download.content_type)
    return db.transact(lambda tx: tx.get(stock, "a").value)


async def awaited(db: skeindb.aio.Client) -> int | None:
    stock: skeindb.aio.Table[int] = db.table("stock")
    stock.put("a", 1)  # type: ignore[unused-coroutine]

    async def read(tx: skeindb.aio.Transaction) -> int | None:
        return (await tx.get(stock, "a")).value

    return await db.transact(read)


@dataclass
class User:
    name: str


def narrowed(db: skeindb.Client) -> str:
    users, sessions = db.table("users", model=User), db.table("sessions", model=str)
    users.put(uuid4(), {"name": "Ann"})  # type: ignore[arg-type]
    skeindb.Batch().put(users, "a", User("Ann"))
    skeindb.Batch().put(users, "a", 1)  # type: ignore[misc]
    if user := users.query("name", "Ann").first():
        sessions.put(user.value.name, user.key)
    if session := sessions.get("token"):
        return session.value
    row = users.get("a")
    print(row.value.name)  # type: ignore[union-attr]
    users.delete("a", unchanged=row)
    return row.value.name if row.exists else ""


async def iterated(db: skeindb.aio.Client) -> None:
    users = db.table("users", model=User)
    async for match in users.query("name"):
        print(match.value.age)  # type: ignore[attr-defined]
    async for row in users.scan(limit=3):
        print(row.value.age)  # type: ignore[attr-defined]
    async with users.watch() as watch:
        print((await anext(watch)).value.name)  # type: ignore[union-attr]
