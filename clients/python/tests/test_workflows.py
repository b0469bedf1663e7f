"""Concurrent workflows, on a real server. Each sleep and each failed attempt causes a replay."""

import asyncio
import json
import re
import subprocess
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from cell import eventually

import skein_app
import skeindb
from skeindb.testing import Server

needs_311 = pytest.mark.skipif(sys.version_info < (3, 11), reason="new in Python 3.11")
app = skein_app.App("flows")
ran = []


def work(flow, name, seconds=0):
    async def function():
        await asyncio.sleep(seconds)
        ran.append(name)
        return name

    return flow.step(name, function)


async def after(flow, duration, name):
    await flow.sleep(duration)
    return await work(flow, name)


def unavailable():
    raise OSError("the bank is down")


@app.handler
async def ready(_, flow):
    return True


@app.handler
async def race(_, flow):
    tasks = [asyncio.create_task(it) for it in (flow.sleep("1d"), work(flow, "a"), work(flow, "b"))]
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    return [it.result() for it in done]


@app.handler
async def overlap(_, flow):
    return await asyncio.gather(
        after(flow, "600ms", "a"), after(flow, "50ms", "b"), work(flow, "c")
    )


@app.handler
async def in_order(_, flow):
    tasks = [asyncio.create_task(after(flow, f"{n}ms", str(n))) for n in (300, 100, 200)]
    return [await it for it in asyncio.as_completed(tasks)]


@app.handler
async def together(_, flow):
    """The first two functions end only after a timer, a call and other steps have ended."""
    others_ended = asyncio.Event()

    async def waiting():
        ran.append("began")
        await others_ended.wait()
        return "met"

    async def others():
        await flow.sleep("30ms")
        await flow.call("flows@ready")
        await flow.transaction(lambda db: db.put("rows", "together", 1))
        await flow.step("signal", others_ended.set)

    met = await asyncio.gather(flow.step("wait", waiting), flow.step("wait", waiting), others())
    await flow.sleep("1ms")
    return met


@app.handler
async def fastest(_, flow):
    tasks = [asyncio.create_task(work(flow, *it)) for it in (("slow", 3600), ("fast", 0.01))]
    done, [loser] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    loser.cancel()
    await flow.sleep("1ms")
    return [it.result() for it in done]


@app.handler
async def one_fails(_, flow):
    async def slow():
        ran.append("began")
        await asyncio.sleep(0.05)

    failing = flow.step("fail", unavailable, attempts=2, delay="1ms")
    results = await asyncio.gather(flow.step("slow", slow), failing, return_exceptions=True)
    return [type(it).__name__ for it in results]


@app.handler
def tenants(_, db):
    for key in ("a/1", "a/2", "b/1"):
        db.put("rows", key, 1)
    db.delete_range("rows", prefix="a/", end="a/2")
    return [db.count("rows", "a/", "b0"), [it.key for it in db.scan("rows", prefix="a/")]]


@app.handler
async def deadlines(_, flow):
    results = [await asyncio.wait_for(work(flow, "quick"), 3600)]
    for operation in (
        lambda: after(flow, "1d", "late"),
        lambda: flow.step("retried", unavailable, delay="5m"),
        lambda: work(flow, "slow", 3600),
        lambda: flow.call("flows@forever"),
    ):
        try:
            await asyncio.wait_for(operation(), 0.05)
        except asyncio.TimeoutError:
            results.append("timed out")
    await asyncio.sleep(0.01)
    return results


@app.handler
async def forever(_, flow):
    await asyncio.sleep(86_400)


@app.handler
async def calls(_, flow):
    async def failing():
        with suppress(skein_app.Error):
            await flow.call("flows@refusing")
        return "failed"

    return await asyncio.gather(flow.call("flows@ready"), failing(), flow.call("flows@ready"))


@app.handler
def refusing(_, db):
    raise skein_app.Refused(402, "declined")


@app.handler
async def group(_, flow):
    async def refuse():
        raise skein_app.Refused(402, "declined")

    async with asyncio.timeout(3600), asyncio.TaskGroup() as tasks:
        tasks.create_task(refuse())
        tasks.create_task(work(flow, "charge"))


@app.handler
async def forgotten(_, flow):
    asyncio.create_task(work(flow, "a"))
    asyncio.create_task(flow.sleep("1d"))


@app.handler
async def unordered(_, flow):
    return [await it for it in asyncio.as_completed([work(flow, "a")])]


@app.handler
async def threaded(_, flow):
    with suppress(Exception):
        await asyncio.to_thread(ran.append, "thread")


@app.handler
async def clock(_, flow):
    return asyncio.get_running_loop().time()


@app.handler
async def absolute(_, flow):
    asyncio.get_running_loop().call_at(5, ran.append, "timer")


@app.handler
def exact(_, db):
    db.put("rows", "a", {**db.get("rows", "a"), "n": 2})


@pytest.fixture(scope="module")
def flows():
    def serve(url):
        with suppress(skein_app.Error):
            app.serve(url, threads=2)

    with Server() as server, skeindb.connect(server.url, timeout=60) as db:
        db.create_table("rows")
        (worker := threading.Thread(target=serve, args=(server.admin_url,), daemon=True)).start()
        eventually(lambda: db.call("flows", "ready"))
        yield db
        server.command("app", "remove", "flows", "--yes")
        worker.join(60)


@pytest.fixture
def run(flows):
    ran.clear()
    return lambda handler: flows.call("flows", handler)


def test_the_losers_of_a_race_neither_run_nor_delay_the_winner(run):
    assert run("race") == ran == ["a"]


def test_sleeps_overlap_each_other_and_steps(run):
    assert run("overlap") == ["a", "b", "c"]
    assert sorted(ran) == ["a", "b", "c"] and ran.index("b") < ran.index("a")
    assert run("in_order") == ["100", "200", "300"]


def test_the_functions_of_steps_run_together_and_once(run):
    assert run("together") == ["met", "met", None] and ran == ["began", "began"]


def test_the_fastest_step_wins(run):
    assert run("fastest") == ran == ["fast"]


def test_a_failure_does_not_restart_the_other_steps(run):
    assert run("one_fails") == ["NoneType", "StepFailed"] and ran == ["began"]


def test_a_handler_deletes_and_counts_ranges(run):
    assert run("tenants") == [2, ["a/2"]]


def test_timeouts_end_sleeps_retries_steps_and_calls(run):
    assert run("deadlines") == ["quick", *["timed out"] * 4]
    assert ran == ["quick"]


def test_calls_overlap(run):
    assert run("calls") == [True, "failed", True]


@needs_311
def test_a_task_group_cancels_its_steps_and_passes_on_a_refusal(run):
    with pytest.raises(skeindb.AppRefused, match="declined"):
        run("group")
    assert ran == []


def test_a_step_that_nothing_awaits_still_runs(run):
    assert run("forgotten") is None and ran == ["a"]


@pytest.mark.parametrize(
    "handler, why",
    [
        ("unordered", "create_task"),
        ("threaded", "flow.step"),
        ("clock", "duration"),
        ("absolute", "duration"),
    ],
)
def test_what_cannot_be_replayed_is_rejected(run, handler, why):
    with pytest.raises(skeindb.AppFailed, match=why):
        run(handler)
    assert ran == []


def test_a_handler_keeps_long_numbers(flows, run):
    text = b'{"x":0.1000000000000000055511151231257827,"n":1}'
    flows.table("rows").put("a", skeindb.Blob(text, "application/json"))
    run("exact")
    assert flows.table("rows").get("a").raw.data == text.replace(b'"n":1', b'"n":2')


def test_the_workflow_of_the_readme_pays_declines_and_times_out(skein_server, skein_db):
    ended = threading.Event()

    class Bank(BaseHTTPRequestHandler):
        def do_POST(self):
            cents = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["cents"]
            if cents == 3:
                ended.wait(60)
                return
            self.send_response(200 if cents == 1 else 402)
            self.send_header("Content-Length", "0")
            self.end_headers()

    readme = (Path(__file__).parents[1] / "README.md").read_text()
    [code] = [it for it in re.findall(r"```python\n(.*?)```", readme, re.S) if "app.serve" in it]
    orders = skein_db.create_table("orders")

    def order(cents):
        return skein_db.call("shop", "order", {"cents": cents}, key=str(cents))

    with ThreadingHTTPServer(("127.0.0.1", 0), Bank) as bank:
        threading.Thread(target=bank.serve_forever, args=(0.01,), daemon=True).start()
        code = code.replace("127.0.0.1:8080", f"127.0.0.1:{bank.server_port}")
        code = code.replace("http://localhost:9990", skein_server.admin_url)
        with subprocess.Popen([sys.executable, "-c", code]) as worker:
            try:
                results = [eventually(lambda: order(1)), order(2), order(3)]
            finally:
                worker.kill()
                ended.set()
                bank.shutdown()
    assert (
        results == [it.value["status"] for it in orders.scan()] == ["paid", "declined", "unknown"]
    )
