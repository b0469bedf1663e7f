"""Two cells of a replication group."""

import json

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
