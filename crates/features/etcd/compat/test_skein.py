"""Behaviour that cannot be compared with etcd: limits, retention, tables and restores."""

import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import grpc
import pytest
import requests

from cluster import SKEIN, eventually, free_address, run
from transports import Client, WatchStream, build_request

pytestmark = pytest.mark.usefixtures("only_skein")

ALL = {"key": b"\0", "range_end": b"\0"}


class Space(Client):
    def attempt(self, method, **fields):
        return self.call(method, build_request(method, fields))

    def ok(self, method, **fields):
        status, response = self.attempt(method, **fields)
        assert status == "OK", response
        return response

    def fill(self, count, lease=0):
        puts = [{"request_put": {"key": b"%06d" % it, "lease": lease}} for it in range(count)]
        for first in range(0, count, 100):
            self.ok("Txn", success=puts[first : first + 100])

    def count(self):
        return self.ok("Range", **ALL, count_only=True).count


@pytest.fixture
def space(cluster):
    with closing(Space(cluster.address())) as space:
        yield space


def test_invalid_requests_change_nothing(cluster, space):
    space.ok("Put", key=b"a")
    for path, body, code, text in [
        ("/etcdserverpb.Maintenance/Hash", b"", "UNIMPLEMENTED", "Maintenance/Hash"),
        ("/v3lockpb.Lock/Lock", b"", "UNIMPLEMENTED", "Lock/Lock"),
        ("/etcdserverpb.KV/Put", b"\x0a\x01b\x12\x05c", "INTERNAL", "decode"),
    ]:
        with pytest.raises(grpc.RpcError) as error:
            space.channel.unary_unary(path)(body, timeout=30)
        assert error.value.code().name == code
        assert text in error.value.details()
    for body in '{"key":"Yg=="', '{"key":"Yg==","lease":1.5}', '{"key":"Yg=="}{}', "[]":
        assert space.post("kv/put", body)[0] == 400
    assert "8000 bytes" in space.attempt("Put", key=bytes(8001))[1]
    # The next two requests crash etcd.
    assert "invalid sort option" in space.attempt("Range", **ALL, sort_target=9)[1]
    ops = [{"request_delete_range": ALL}, {"request_put": {"key": b"a", "ignore_value": True}}]
    assert "key not found" in space.attempt("Txn", success=ops)[1]
    for headers in {"Origin": "http://other.example"}, {"Host": "other.example"}:
        url = f"{cluster.url()}/v3/kv/put"
        assert requests.post(url, '{"key":"Yg=="}', headers=headers, timeout=30).status_code == 403
    assert space.ok("Put", key=bytes(8000)).header.revision == 3


@pytest.mark.parametrize(("method", "fields"), [("LeaseRevoke", {"ID": 1}), ("DeleteRange", ALL)])
def test_a_large_deletion_has_one_revision(space: Space, method: str, fields: dict) -> None:
    space.ok("LeaseGrant", ID=1, TTL=3600)
    space.fill(5100, lease=1)
    ops = [{"request_delete_range": ALL}, {"request_range": ALL}]
    assert "at most 10000 rows" in space.attempt("Txn", success=ops)[1]
    page = space.ok("Range", **ALL, limit=100)
    rest = space.ok("Range", key=page.kvs[-1].key + b"\0", range_end=b"\0", limit=100)
    assert (page.count, rest.count) == (5100, 5000)
    with closing(WatchStream(space)) as stream:
        for keys in ALL, {"key": b"005000", "range_end": b"005050", "prev_kv": True}:
            stream.call(create_request=keys)
        revision = space.ok(method, **fields).header.revision
        assert (revision, space.count()) == (page.header.revision + 1, 0)
        stream.catch_up(revision)
        assert [event.kv.mod_revision for event in stream.events[0]] == [revision] * 5100
        assert [event.prev_kv.lease for event in stream.events[1]] == [1] * 50


def test_writes_that_time_out_or_read_too_much_do_not_block_the_writer(start_cluster):
    with closing(Space(start_cluster(flags=["--request-timeout=200ms"]).address())) as space:
        for key in range(14):
            eventually(lambda key=key: space.ok("Put", key=b"%d" % key, value=bytes(10**6)))
        put = {"request_put": {"key": b"a"}}
        with ThreadPoolExecutor(100) as pool:
            burst = [[{"request_range": ALL}, put]] * 300
            statuses = set(pool.map(lambda ops: space.attempt("Txn", success=ops)[0], burst))
        assert "UNAVAILABLE" in statuses
        eventually(lambda: space.ok("Put", key=b"a"), 20)
    with closing(Space(start_cluster().address())) as space:
        scans = [{"request_txn": {"success": [{"request_range": ALL}] * 30}}] * 30
        assert "reads too much" in space.attempt("Txn", success=[put, *scans])[1]
        assert space.count() == 0


def test_a_revision_that_is_too_large_to_send_ends_only_its_own_watch(start_cluster):
    with closing(Space(start_cluster(flags=["--memory=256MiB"]).address())) as space:
        for key in range(20):
            space.ok("Put", key=b"%d" % key, value=bytes(10**6))
        with closing(WatchStream(space)) as stream:
            for prev_kv in True, False:
                stream.call(create_request={**ALL, "prev_kv": prev_kv})
            revision = space.ok("DeleteRange", **ALL).header.revision
            assert stream.compaction(0).compact_revision == revision + 1
            stream.catch_up(revision)
            assert len(stream.events[1]) == 20


def test_expired_history_is_compacted_but_the_latest_state_is_not(cluster, space):
    cluster.skein("table", "set", "etcd", "--retain=3s")
    for value in b"old", b"idle":
        space.ok("Put", key=b"a", value=value)
    eventually(lambda: "compacted" in str(space.attempt("Range", key=b"a", revision=2)))
    cluster.skein("table", "set", "etcd", "--retain=1h")
    space.ok("Put", key=b"a", value=b"new")
    assert space.ok("Range", key=b"a", revision=3).kvs[0].value == b"idle"
    with closing(WatchStream(space)) as stream:
        stream.call(create_request={"key": b"a", "start_revision": 2})
        assert stream.compaction(0).compact_revision in (3, 4)
        stream.call(create_request={"key": b"a", "start_revision": 3, "prev_kv": True})
        stream.catch_up(4)
        values = [(event.prev_kv.value, event.kv.value) for event in stream.events[1]]
        assert values == [(b"", b"idle"), (b"idle", b"new")]
    # The head and the last two log rows remain.
    log = f"http://{cluster.http[0]}/etcd_log"
    eventually(lambda: len(requests.get(log, timeout=30).json()) == 3)


def test_a_full_disk_neither_ends_a_lease_nor_restarts_it(start_cluster, tmp_path, request):
    run("mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", tmp_path)
    request.addfinalizer(lambda: run("umount", "--lazy", tmp_path))
    with closing(Space(start_cluster(flags=["--disk-reserve=64MiB"]).address())) as space:
        for lease in 1, 2:
            space.ok("LeaseGrant", ID=lease, TTL=1000)
        run("fallocate", "-l", "200M", tmp_path / "ballast")
        eventually(lambda: "space exceeded" in str(space.attempt("Put", key=b"a", lease=1)))
        assert "space exceeded" in space.attempt("LeaseGrant", ID=3, TTL=1000)[1]
        assert [space.ok("LeaseKeepAlive", ID=lease).TTL for lease in (1, 3)] == [1000, 0]
        eventually(lambda: space.ok("LeaseTimeToLive", ID=2).TTL < 998)
        revision = space.ok("Range", key=b"a").header.revision
        (tmp_path / "ballast").unlink()
        assert eventually(lambda: space.ok("Put", key=b"a")).header.revision == revision + 1
        assert space.ok("LeaseTimeToLive", ID=2).TTL < 998


def test_only_the_etcd_api_changes_the_tables(cluster, space):
    space.ok("Put", key=b"a")
    for table in "etcd", "etcd_log":
        assert (
            requests.put(f"http://{cluster.http[0]}/{table}/b", "1", timeout=30).status_code == 403
        )
        for verb, flag in (
            ("empty", "--yes"),
            ("drop", "--yes"),
            ("rename", "x"),
            ("set", "--writes=yes"),
        ):
            with pytest.raises(AssertionError, match="maintained by the server"):
                cluster.skein("table", verb, table, flag)
    assert space.count() == 1

    # A space that has lost one table must not look empty.
    cluster.skein("table", "set", "etcd", "--writes=released")
    cluster.skein("table", "drop", "etcd", "--yes")
    cluster.kill(0)
    cluster.start(0, wait=False)
    eventually(lambda: "only one" in requests.get(f"{cluster.url()}/health", timeout=30).text)
    with closing(Space(cluster.address())) as space:
        assert "only one" in str(space.attempt("Range", key=b"a"))


def restore(cluster, backup):
    cluster.kill(0)
    shutil.rmtree(cluster.folder / "0")
    run(SKEIN, "restore", cluster.folder / backup, cluster.folder / "0")
    cluster.start(0)


def test_each_restore_skips_the_revisions_that_clients_have_seen(cluster, space):
    space.ok("LeaseGrant", ID=1, TTL=3600)
    space.ok("Put", key=b"saved", lease=1)
    cluster.skein("backup", "create", cluster.folder / "a")
    seen = space.ok("Put", key=b"lost").header.revision
    for source, target in "ab", "bc", "ad":
        restore(cluster, source)
        with closing(Space(cluster.address())) as restored:
            cluster.skein("backup", "create", cluster.folder / target)
            assert [kv.key for kv in restored.ok("Range", **ALL).kvs] == [b"saved"]
            assert "compacted" in restored.attempt("Range", **ALL, revision=seen)[1]
            seen = restored.ok("LeaseRevoke", ID=1).header.revision
            assert restored.count() == 0


def test_a_restore_cancels_the_watches_of_a_space_that_is_not_in_the_backup(cluster):
    cluster.skein("backup", "create", cluster.folder / "backup")
    address = free_address()
    cluster.flags.append(f"--etcd-addr=later={address}")
    restore(cluster, "backup")
    with closing(Space(address)) as space:
        revision = eventually(lambda: space.ok("Range", key=b"a")).header.revision
        with closing(WatchStream(space)) as stream:
            # The second revision is from a restore whose clock was a minute ahead.
            for watch, start in enumerate([7, revision + 60 * 100_000]):
                stream.call(create_request={**ALL, "start_revision": start})
                assert stream.compaction(watch).compact_revision == revision


def test_an_idle_watch_ends_with_its_client_its_user_or_its_leader(start_cluster):
    cluster = start_cluster(3)

    def watch(headers):
        url, body = f"{cluster.url()}/v3/watch", {"create_request": {"key": "YQ=="}}
        response = requests.post(url, json=body, headers=headers, stream=True, timeout=30)
        messages = map(json.loads, response.iter_lines())
        assert next(messages)["result"]["created"]
        return response, messages

    def has_connections(count):
        metrics = requests.get(f"http://{cluster.admin[0]}/metrics", timeout=30).text
        return f'skein_http_connections{{port="data"}} {count}\n' in metrics

    response, messages = watch({})
    eventually(lambda: has_connections(1))
    response.close()
    eventually(lambda: has_connections(0), 10)

    _, messages = watch({})
    token = cluster.skein("user", "add", "root", "--grant=all").strip()
    assert "invalid auth token" in next(messages)["error"]["message"]

    _, messages = watch({"Authorization": token, "Grpc-Metadata-hasleader": "true"})
    cluster.kill(1)
    cluster.kill(2)
    assert next(messages)["error"]["message"] == "etcdserver: no leader"


def test_a_watch_far_behind_a_compaction_is_cancelled(space):
    stream = space.open("watch", json.dumps({"create_request": {"key": "YQ=="}}))
    assert json.loads(stream.readline())["result"]["created"]
    # These values fill the socket's buffers, and leave the server's cache after ten seconds.
    for _ in range(30):
        space.ok("Put", key=b"a", value=bytes(1 << 20))
    with ThreadPoolExecutor(16) as pool:
        pool.submit(time.sleep, 11)
        list(pool.map(lambda _: space.ok("Put", key=b"a"), range(10_100)))
    last = space.ok("Put", key=b"a").header.revision
    space.ok("Compact", revision=last)

    revisions = []
    while "events" in (response := json.loads(stream.readline())["result"]):
        revisions += [int(event["kv"]["mod_revision"]) for event in response["events"]]
        assert revisions[-1] < last
    assert (response["canceled"], int(response["compact_revision"])) == (True, last)
    assert revisions == list(range(2, 2 + len(revisions)))
