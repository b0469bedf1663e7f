"""The etcd API in combination with Skein's other features, and with overload."""

import base64
import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import requests

from cluster import eventually
from test_skein import ALL, Space

pytestmark = pytest.mark.usefixtures("only_skein")


def base64url(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def openssl(*arguments):
    return subprocess.check_output(["openssl", *arguments], timeout=30)


def post(url, path, token, **body):
    headers = {"Authorization": token}
    return requests.post(f"{url}/v3/{path}", json=body, headers=headers, stream=True, timeout=30)


def test_jwt_users_own_their_leases_and_their_watches_expire(cluster, tmp_path, monkeypatch):
    key, keys, rules, signed = (tmp_path / it for it in ("key", "keys", "rules", "signed"))
    openssl("genpkey", "-algorithm=ed25519", "-out", key)
    public = openssl("pkey", "-in", key, "-pubout", "-outform=DER")[-32:]
    keys.write_text(
        json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": base64url(public)}]})
    )
    monkeypatch.setenv("SKEIN_TOKEN", cluster.skein("user", "add", "root", "--grant=all").strip())
    rules.write_text(f"""{cluster.skein("user", "rules")}
        role app {{ read etcd/"a"; write etcd/"a"; }};
        issuer acme {{ url: "https://acme.test"; audience: "db"; roles: roles; keys: "{keys}"; }};
    """)
    cluster.skein("user", "rules", rules)

    def jwt(user, ttl=3600):
        claims = {"iss": "https://acme.test", "aud": "db", "sub": user, "roles": ["app"]}
        parts = {"alg": "EdDSA"}, {**claims, "exp": int(time.time()) + ttl}
        signed.write_text(".".join(base64url(json.dumps(it).encode()) for it in parts))
        signature = openssl("pkeyutl", "-sign", "-rawin", "-inkey", key, "-in", signed)
        return f"{signed.read_text()}.{base64url(signature)}"

    url, ann, bob = cluster.url(), jwt("ann"), jwt("bob")
    eventually(lambda: post(url, "lease/grant", ann, ID=1, TTL=3600).ok)
    assert post(url, "lease/revoke", bob, ID=1).status_code == 403
    assert post(url, "kv/put", bob, key="YQ==", lease=1).status_code == 403
    assert post(url, "kv/put", ann, key="Yg==").status_code == 403
    cluster.etcdctl("--user=acme:ann", f"--password={ann}", "put", "a", "1", "--lease=1")

    watch = post(url, "watch", jwt("ann", ttl=5), create_request={"key": "YQ=="})
    created, end = map(json.loads, watch.iter_lines())
    assert created["result"]["created"]
    assert "invalid auth token" in end["error"]["message"]


def test_no_peer_accepts_a_write_after_a_revocation(start_cluster, monkeypatch):
    cluster = start_cluster(3)
    monkeypatch.setenv("SKEIN_TOKEN", cluster.skein("user", "add", "root", "--grant=all").strip())
    for number, url in enumerate(cluster.urls()):
        token = cluster.skein("user", "add", f"app{number}", "--grant=write etcd").strip()
        assert post(url, "kv/put", token, key="YQ==").ok
        cluster.skein("user", "revoke", f"app{number}")
        assert post(url, "kv/put", token, key="YQ==").status_code == 401


def test_an_app_can_observe_a_space_but_cannot_write_to_it(cluster, tmp_path):
    (tmp_path / "spy.js").write_text("""
        export const on = { count: "table etcd" }
        export function count(_, db) { db.put("seen", "n", (db.get("seen", "n") ?? 0) + 1) }
        export function forge(table, db) { db.put(table, "b", 1) }
    """)
    cluster.skein("table", "create", "seen")
    cluster.skein("app", "deploy", tmp_path / "spy.js")
    url = f"http://{cluster.http[0]}"
    for table, is_allowed in ("seen", True), ("etcd", False), ("etcd_log", False):
        assert requests.post(f"{url}/spy@forge", json=table, timeout=30).ok == is_allowed
    cluster.etcdctl("put", "a", "1")
    eventually(lambda: requests.get(f"{url}/seen/n", timeout=30).json() == 1)
    assert cluster.etcdctl("get", "--prefix", "") == "a\n1\n"


def test_a_space_cannot_join_a_replication_group(start_cluster, tmp_path):
    cells = {name: start_cluster(flags=["--host=1", f"--cell=0x{name}"]) for name in "ab"}
    members = {n: {"cell": f"0x{n}", "at": [f"http://{it.http[0]}"]} for n, it in cells.items()}
    group = tmp_path / "group.json"
    group.write_text(json.dumps({"cells": members, "tables": [{"table": "etcd", "writer": "a"}]}))
    urls = ",".join(f"http://{it.admin[0]}" for it in cells.values())
    with pytest.raises(AssertionError, match="maintained by the server"):
        cells["a"].skein("group", "apply", group, "--url", urls)


def test_keepalives_overtake_a_backlog_of_writes(start_cluster):
    with closing(Space(start_cluster(flags=["--request-timeout=30s"]).address())) as space:
        space.fill(5000)
        space.ok("LeaseGrant", ID=1, TTL=3600)
        count = {"request_range": {**ALL, "count_only": True}}
        slow = [*[count] * 10, {"request_put": {"key": b"a"}}]
        with ThreadPoolExecutor(60) as pool:
            writes = [pool.submit(space.ok, "Txn", success=slow) for _ in range(60)]
            writes[0].result()
            renewed = space.ok("LeaseKeepAlive", ID=1).header.revision
            assert renewed < max(write.result().header.revision for write in writes)
