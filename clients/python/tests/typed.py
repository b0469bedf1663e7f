"""What a type checker tells users. `mypy --strict` fails if an ignored error does not occur."""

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
