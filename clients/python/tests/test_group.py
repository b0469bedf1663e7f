"""Two cells of a replication group."""

import json
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest
from cell import Peer, eventually

import skeindb


def test_latest_returns_the_newest_version_and_names_the_missing_cells(tmp_path, request):
    peers, cells = {}, {}
    for name, cell in ("ams", "0xA1"), ("osl", "0xB2"):
        peer = peers[name] = Peer(tmp_path / name, "--solo", "--cell", cell)
        request.addfinalizer(peer.kill)
        peer.command("table", "create", "carts", "--id", "1")
        cells[name] = {"cell": cell, "at": [f"http://{peer.http}"]}
    file = tmp_path / "shop.json"
    file.write_text(json.dumps({"cells": cells, "tables": [{"table": "carts", "writer": "all"}]}))
    for peer in peers.values():
        peer.command("group", "apply", file)

    with skeindb.connect(peers["ams"].http) as ams, skeindb.connect(peers["osl"].http) as osl:
        carts = osl.table("carts")

        def latest():
            found = carts.latest("a b")
            assert not found.missing
            return found

        ams.table("carts").put("a b", [1])
        assert eventually(latest).value == [1]
        ams.table("carts").delete("a b")
        assert not eventually(latest)
        peers["ams"].kill()
        assert carts.latest("a b").missing == ["ams"]


def test_behind_a_proxy_a_client_takes_no_rows_from_another_cell_and_orders_its_writes() -> None:
    cell = "0xA1"
    sent: list[Message] = []

    class Proxy(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("content-length", 0)))
            sent.append(self.headers)
            body = b'{"cell": "0xA1", "peers": [], "cohorts": []}'
            headers = {"content-type": "application/json", "content-length": str(len(body))}
            if self.path != "/flock":
                headers |= {"cell": cell, "value-txclock": "5", "read-txclock": "7"}
            self.send_response(200)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        def do_PUT(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            with skeindb.connect(f"127.0.0.1:{proxy.server_port}") as db:
                orders = db.table("orders")
                orders.get("a")
                orders.put("a", 2)
                assert (sent[-1]["cell"], sent[-1]["after-txclock"]) == ("0xA1", "7")
                cell = "0xB2"
                with pytest.raises(skeindb.WrongCell):
                    orders.get("b")
        finally:
            proxy.shutdown()
