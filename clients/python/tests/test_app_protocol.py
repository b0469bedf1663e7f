"""The worker for apps, against a peer that follows a script."""

import asyncio
import json
import re
import threading
from datetime import datetime, timezone
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

import skein_app

HANG_UP = None


def call(handler, data, content_type="application/json"):
    headers = {"Call": "c", "Handler": handler, "Key": "a%20b", "Call-Time": "7", "Call-Seed": "0"}
    return 200, headers | {"Content-Type": content_type}, data


def serve(app, *replies):
    """Gives the responses in turn, then 403. Returns the bodies of all requests."""
    script = iter([(201, {}, {}), *replies])
    bodies = []

    class Peer(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            route = "apps" if self.command == "PUT" else "work"
            assert self.path == f"/admin/{route}/shop"
            assert self.headers["Authorization"] == "Bearer t"
            assert ("Call" in self.headers) == (bool(body) and route == "work")
            bodies.append(json.loads(body) if body else None)
            reply = next(script, (403, {}, {"detail": "no right"}))
            if reply is HANG_UP:
                self.close_connection = True
                return
            status, headers, data = reply if isinstance(reply, tuple) else (200, {}, reply)
            data = data if isinstance(data, bytes) else json.dumps(data).encode()
            self.send_response(status)
            for name, value in (headers | {"Content-Length": len(data)}).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(data)

        do_PUT = do_POST

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Peer) as peer:
        threading.Thread(target=peer.serve_forever, args=(0.01,), daemon=True).start()
        with pytest.raises(skein_app.Error, match="403: no right"):
            app.serve(f"http://127.0.0.1:{peer.server_port}", token="t", threads=1)
        peer.shutdown()
    return bodies


def test_transactions_commit_refuse_fail_and_outlive_the_peer():
    app = skein_app.App("shop", table="stock")

    @app.handler(on="every 1h")
    def order(n, db):
        left = db.get("stock", db.key) or 0
        db.put("stock", db.key, left - n)
        db.log("left", left)
        if left < n:
            raise skein_app.Refused(409, "too few")
        return left - n

    order_2, get = call("order", 2), {"get": {"table": "stock", "key": "a b"}}
    bodies = serve(
        app,
        *(order_2, {"value": 5}),
        *(order_2, {}),
        *(order_2, {"stop": True}),
        *(order_2, HANG_UP, HANG_UP, (204, {}, b"")),
        *(order_2, {"error": "no table"}, (410, {}, {})),
    )
    assert bodies[0] == {"table": "stock", "on": {"order": ["every 1h"]}, "workflows": []}
    put = {"op": "put", "table": "stock", "key": "a b", "value": 3}
    assert bodies[1:4] == [None, get, {"reply": 3, "write": [put], "log": ["left 5"]}]
    assert bodies[4:6] == [get, {"refuse": 409, "detail": "too few", "log": ["left 0"]}]
    assert bodies[6:13] == [get, None, get, None, None, None, get]
    assert bodies[13]["error"].startswith("test_app_protocol.py:")
    assert bodies[13]["error"].splitlines()[0].endswith("no table")
    assert bodies[13]["bug"]
    assert bodies[14:] == [None]


def test_bytes_keep_their_type():
    app = skein_app.App("shop")

    @app.handler
    def keep(data, db):
        db.emit("e", "é", key=b"\xff", delay="1m", content_type="text/plain")
        db.reply(db.scan("t", "a", limit=1)[0].value)
        return data

    rows = {"rows": [{"key": "a", "base64": "w6k=", "contentType": "text/csv"}]}
    bodies = serve(app, call("keep", b"\0\1", "a/b"), rows)
    event = {"name": "e", "keyBase64": "/w==", "base64": "w6k=", "contentType": "text/plain"}
    scan = {"table": "t", "from": "a", "limit": 1}
    assert bodies[2] == {"scan": scan, "emit": [event | {"in": "1m"}]}
    assert bodies[3] == {"replies": [{"value": "é"}, {"base64": "AAE=", "contentType": "a/b"}]}


def test_a_changed_row_keeps_its_media_type():
    app = skein_app.App("shop")

    @app.handler
    def change(_, db):
        text, [(key, data)] = db.get("t", 1), db.scan("t")
        db.put("t", b"1", text + "x")
        db.put("t", key, data + b"x")
        db.put("t", key, skein_app.Bytes(b"", "c/d"))
        db.put("other", 1, text)
        db.put("t", 1, {})
        db.put("t", 1, text)

    rows = {"rows": [{"keyBase64": "/w==", "base64": "AA==", "contentType": "a/b"}]}
    bodies = serve(app, call("change", 0), {"base64": "PGI+", "contentType": "text/html"}, rows)
    writes = bodies[4]["write"]
    assert [it.get("contentType") for it in writes] == ["text/html", "a/b", "c/d", None, None, None]
    assert [it["base64"] for it in writes[:2]] == ["PGI+eA==", "AHg="]


def test_a_workflow_skips_steps_and_cannot_catch_a_failed_attempt():
    app = skein_app.App("shop")

    @app.handler
    async def ship(data, flow):
        label = await flow.step("label", lambda: flow.fetch("https://a/", body=data))
        try:
            await flow.transaction(lambda db: db.put("labels", 1, label["body"] / data), name="put")
        except BaseException:
            pass
        await flow.finish("ok")
        return await flow.call("x@y")

    label = {"status": 200, "headers": {}, "body": 4, "ok": True}
    bodies = serve(
        app,
        *(call("ship", 0), {}, {"status": 200, "headers": {}, "value": 4}, {}, {}),
        *(call("ship", 2), {"done": True, "value": label}, {}, {}, {}, {"replies": [{"value": 9}]}),
    )
    assert bodies[0]["workflows"] == ["ship"]
    fetch = {"fetch": {"url": "https://a/", "method": "POST", "value": 0}}
    steps = [{"step": "label"}, {"step": "put"}]
    assert bodies[2:6] == [steps[0], fetch, {"done": {"value": label}}, steps[1]]
    assert "ZeroDivisionError" in bodies[6]["error"]
    assert bodies[7:] == [
        *steps,
        {"done": {}, "write": [{"op": "put", "table": "labels", "key": "1", "value": 2}]},
        {"finish": True, "replies": [{"value": "ok"}]},
        {"call": {"name": "x@y", "value": None}},
        {"reply": 9},
    ]


def test_a_handler_has_its_caller_secrets_and_indexes():
    app = skein_app.App("shop")

    @app.handler
    def find(email, db):
        rows = db.query("users", "email", email)
        db.query("users", "age", start=0, end=1.5, limit=2, reverse=True, phantoms="allowed")
        return [db.caller, db.secret("KEY"), rows]

    by_user = call("find", "")
    by_user[1]["Caller"] = "bj%C3%B8rn"
    responses = {"rows": [{"key": "k", "value": 1}]}, {"rows": []}, {"value": "s"}
    bodies = serve(app, by_user, *responses, call("find", False), *responses)
    options = {"from": 0, "to": 1.5, "limit": 2, "reverse": True, "phantoms": "allowed"}
    assert bodies[2:6] == [
        {"query": {"table": "users", "index": "email", "is": ""}},
        {"query": {"table": "users", "index": "age", **options}},
        {"secret": "KEY"},
        {"reply": ["bjørn", "s", [["k", 1]]]},
    ]
    assert bodies[9]["reply"][0] is None

    reports = serve(app, *[call("find", it) for it in (None, float("nan"), {}, ["a"])])[2:]
    assert [it["bug"] and "TypeError: a query" in it["error"] for it in reports] == [True] * 4


def test_a_workflow_catches_the_final_failure_of_a_step():
    app = skein_app.App("shop")

    @app.handler
    async def pay(_, flow):
        try:
            await flow.step("charge", pytest.fail, attempts=2, delay="1s", max_delay="2s")
        except (skein_app.StepFailed, skein_app.Refused) as error:
            flow.log(error.status or error.step, flow.secret("KEY"), flow.caller)
            await flow.transaction(lambda db: None, name="undo", attempts=1)
            raise

    failed, refused = (
        serve(app, call("pay", 0), failure, {"value": "s"}, {}, {})[2:]
        for failure in ({"error": "down"}, {"error": "declined", "status": 402})
    )
    assert failed[:4] == [
        {"step": "charge", "retry": {"attempts": 2, "delay": "1s", "maxDelay": "2s"}},
        {"secret": "KEY"},
        {"step": "undo", "retry": {"attempts": 1}, "log": ["charge s None"]},
        {"done": {}},
    ]
    assert "StepFailed: down" in failed[4]["error"] and "bug" not in failed[4]
    assert refused[4] == {"refuse": 402, "detail": "declined"}


@pytest.mark.parametrize("compensates", [False, True])
@pytest.mark.parametrize(
    "mistake, error",
    [
        (lambda flow: flow.step("pay", int, retries=3), "retries"),
        (lambda flow: flow.transaction(int, retries=3), "retries"),
        (lambda flow: flow.fetch("https://a/"), "only within flow.step"),
        (lambda flow: flow.call("a@b", float("nan")), "Out of range"),
        (lambda flow: flow.sleep("soon"), "invalid"),
        (lambda flow: flow.secret("UNSET"), "invalid"),
    ],
)
def test_a_workflow_cannot_catch_an_invalid_use_of_flow(mistake, error, compensates):
    app = skein_app.App("shop")

    @app.handler
    async def pay(_, flow):
        try:
            await mistake(flow)
        except Exception:
            if compensates:
                await flow.step("undo", int)

    responses = [{"error": error}] if error == "invalid" else []
    report = serve(app, call("pay", 0), *responses)[-1]
    assert report["bug"] and error in report["error"] and "\n    at pay (" in report["error"]


@pytest.mark.parametrize(
    "response, is_bug",
    [
        ({"status": 200}, True),
        ({"status": 503}, False),
        ({"error": "timeout"}, False),
        ({"error": "not allowed", "invalid": True}, True),
    ],
)
def test_an_error_has_a_stack_and_is_no_bug_after_a_failed_fetch(response, is_bug):
    app = skein_app.App("shop")

    @app.handler
    async def ship(_, flow):
        async def label():
            return (await flow.fetch("https://a/")).body["label"]

        async def outer():
            return await label()

        await flow.step("earlier", lambda: flow.fetch("https://a/"))
        await flow.step("label", outer)

    report = serve(app, call("ship", 0), {}, {"status": 500}, {}, {}, response)[-1]
    assert report.get("bug", False) == is_bug
    stack = re.findall(r"\n    at (\w+) \(test_app_protocol.py:\d+:\d+\)", report["error"])
    assert stack == ["label", "outer"]


def test_branches_ask_in_the_same_order_when_steps_are_skipped():
    app = skein_app.App("shop")

    @app.handler
    async def both(_, flow):
        async def branch(names):
            for name in names:
                await flow.step(name, lambda: asyncio.sleep(0))

        await asyncio.gather(branch("ac"), branch("bd"))

    concurrent, done = {"due": []}, {"done": True}
    first, replay = [concurrent, *[{}] * 8], [concurrent, *[done] * 4]
    # A history from before concurrent operations has its steps in the same order.
    old = [*[{"sequential": True}, done] * 3, done]
    bodies = serve(
        app, *(it for script in (first, replay, old) for it in (call("both", 0), *script))
    )
    assert "".join(body.get("step", "") for body in bodies if body) == "abcd" * 3


def test_a_timeout_adds_nothing_to_a_sequential_history():
    app = skein_app.App("shop")

    @app.handler
    async def pay(_, flow):
        await asyncio.sleep(0.001)
        return await asyncio.wait_for(flow.step("pay", pytest.fail), 5)

    sequential = {"sequential": True}
    bodies = serve(app, call("pay", 0), sequential, sequential, {"done": True, "value": 1})
    timers = [{"timers": ["1ms"]}, {"timers": ["5000ms"]}]
    assert bodies[2:] == [*timers, {"step": "pay"}, {"reply": 1}]


def test_a_query_takes_the_datetimes_that_put_stores():
    app = skein_app.App("shop")

    @app.handler
    def find(_, db):
        db.query("t", "at", start=datetime(2026, 1, 1, tzinfo=timezone.utc))

    query = serve(app, call("find", 0), {"rows": []})[2]["query"]
    assert query["from"] == "2026-01-01T00:00:00.000000Z"


def test_an_unpaired_surrogate_is_rejected_in_data_and_escaped_in_messages():
    app = skein_app.App("shop")

    @app.handler
    def keep(text, db):
        db.log(text)
        db.put("t", "a", {"text": text})

    good, *bad = serve(app, *(call("keep", it) for it in ("😀\\ud800", "\ud800", "😀\udc00")))[2:]
    assert good["write"][0]["value"] == {"text": "😀\\ud800"}
    assert [it["bug"] and "unpaired" in it["error"] and "write" not in it for it in bad] == [
        True
    ] * 2
    assert bad[0]["log"] == ["\\ud800"]
