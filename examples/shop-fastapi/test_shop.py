"""Runs the shop in uvicorn, against the server from the `skein_server` fixture."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path

import httpx
import pytest

import skeindb
from skeindb.testing import Server

ANN = {"email": "ann@example.com", "password": "correct horse"}


@pytest.fixture(scope="module")
def skein_server():
    """Overrides the built-in fixture, so that the shop starts only once."""
    with Server() as server:
        yield server


@pytest.fixture(scope="module")
def web(skein_server):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        process = subprocess.Popen(
            [sys.executable, "-m", "uvicorn", "shop:app", "--fd", str(listener.fileno())],
            cwd=Path(__file__).parent,
            env={**os.environ, "SKEIN_URL": skein_server.url, "SKEIN_TOKEN": ""},
            pass_fds=[listener.fileno()],
        )
    try:
        with httpx.Client(base_url=url, timeout=60, trust_env=False) as client:
            yield client
    finally:
        process.kill()
        process.wait()


def join(web, login):
    web.post("/users", json=login).raise_for_status()
    token = web.post("/sessions", json=login).raise_for_status().json()
    web.headers["authorization"] = f"Bearer {token}"


def test_accounts_and_sessions(web, skein_db):
    join(web, ANN)
    taken = web.post("/users", json={**ANN, "email": "ANN@example.com"})
    assert (taken.status_code, taken.json()["detail"]) == (409, "This email is already registered")
    [user] = skein_db.table("users").query("email", ANN["email"])
    assert ANN["password"] not in str(user.value)
    for wrong in {"password": "wrong horse"}, {"email": "nobody@example.com"}:
        assert web.post("/sessions", json=ANN | wrong).status_code == 401
    assert web.get("/orders", headers={"authorization": "Bearer guess"}).status_code == 401
    assert web.get("/orders").status_code == 200

    sessions = skein_db.table("sessions")
    [session] = (row for row in sessions.scan() if row.value == user.key)
    assert session.idle == 30 * 60
    sessions.put(session.key, session.value, expires=skeindb.to_datetime(session.time))
    assert web.get("/orders").status_code == 401


def test_twenty_concurrent_orders_for_a_stock_of_fifteen(web, skein_db):
    def order(count):
        return web.post("/orders", params={"sku": "apples", "count": count}).status_code

    join(web, {**ANN, "email": "eve@example.com"})
    skein_db.table("stock").put("apples", 15)
    assert order(-1) == 422
    with web.stream("GET", "/feed") as feed, ThreadPoolExecutor(20) as pool:
        assert sorted(pool.map(order, [1] * 20)) == [201] * 15 + [409] * 5
        assert list(islice(feed.iter_lines(), 15)) == ["apples"] * 15
    assert skein_db.table("stock").get("apples").value == 0
    assert len(web.get("/orders").json()) == 15
    join(web, {**ANN, "email": "bob@example.com"})
    assert web.get("/orders").json() == []


def test_a_photo_is_streamed(web, skein_db):
    assert web.get("/photos/apples").status_code == 404
    photo = os.urandom(5 << 20)
    skein_db.table("photos").upload("apples", photo, "image/png")
    response = web.get("/photos/apples")
    assert (response.headers["content-type"], response.content == photo) == ("image/png", True)
