"""Lets `async for` and `async with` use the result of a coroutine without a separate `await`."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from functools import wraps
from typing import Any, Generic, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Opening(Generic[T_co]):
    """An awaitable that forwards iteration and the context manager protocol to its result."""

    def __init__(self, coroutine: Coroutine[Any, Any, T_co]) -> None:
        self._coroutine = coroutine
        self._entered: AbstractAsyncContextManager[Any]

    def __await__(self) -> Generator[Any, None, T_co]:
        return self._coroutine.__await__()

    async def __aiter__(self: Opening[AsyncIterable[T]]) -> AsyncIterator[T]:
        async for item in await self:
            yield item

    async def __aenter__(self: Opening[AbstractAsyncContextManager[T]]) -> T:
        self._entered = manager = await self
        return await manager.__aenter__()

    async def __aexit__(self, *failure: Any) -> None:
        await self._entered.__aexit__(*failure)


def opening(method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Opening[T]]:
    @wraps(method)
    def wrapper(*arguments: P.args, **options: P.kwargs) -> Opening[T]:
        return Opening(method(*arguments, **options))

    return wrapper
