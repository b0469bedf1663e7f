"""Helpers to run a test with both clients, and a proxy that breaks connections."""

import asyncio
import inspect
import socket
import threading

import skeindb.aio


async def done(result):
    """Awaits the result if it comes from the asyncio client."""
    return await result if inspect.isawaitable(result) else result


async def each(rows):
    if hasattr(rows, "__aiter__"):
        async for row in rows:
            yield row
    else:
        for row in rows:
            yield row


async def listed(rows):
    return [row async for row in each(await done(rows))]


def finish(coroutine):
    """Runs a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the blocking shell waited for the event loop")


async def transact(db, function, **options):
    if isinstance(db, skeindb.aio.Client):
        return await db.transact(function, **options)
    return db.transact(lambda tx: finish(function(tx)), **options)


def in_both(test):
    """Turns `async def test(connect, ...)` into a test for each of the two clients."""
    import pytest

    def run(connect, **fixtures):
        asyncio.run(test(connect=lambda *a, **k: done(connect(*a, **k)), **fixtures))

    run.__signature__ = inspect.signature(test)
    shells = [skeindb.connect, skeindb.aio.connect]
    return pytest.mark.parametrize("connect", shells, ids=["sync", "aio"])(run)


def lose_first(method, meanwhile=lambda: None):
    """A `cut` that loses the first response to a method, and notes that in its `lost` list."""

    def cut(request, _):
        if request.startswith(method) and not cut.lost:
            cut.lost.append(request)
            meanwhile()
            return 0

    cut.lost = []
    return cut


class Proxy:
    """`cut(request, data)` may return a number of bytes after which the connection breaks."""

    def __init__(self, target, cut):
        self.target, self.cut = target, cut
        self.server = socket.create_server(("127.0.0.1", 0))
        self.http = f"127.0.0.1:{self.server.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        while True:
            near, _ = self.server.accept()
            host, port = self.target.split(":")
            far, request = socket.create_connection((host, int(port))), [b""]
            for ends in (near, far, request, True), (far, near, request, False):
                threading.Thread(target=self._pass, args=ends, daemon=True).start()

    def _pass(self, source, sink, request, is_request):
        try:
            while data := source.recv(65536):
                if is_request:
                    request[0] = data
                elif request[0].startswith(b"GET /flock"):
                    # Without the peer's own address, the client cannot go around the proxy.
                    data = data.replace(self.target.encode(), b"?" * len(self.target))
                elif (keep := self.cut(request[0], data)) is not None:
                    sink.sendall(data[:keep])
                    break
                sink.sendall(data)
        except OSError:
            pass
        for end in source, sink:
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
        source.close()
