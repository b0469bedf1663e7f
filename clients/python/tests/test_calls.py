"""Calls to apps."""

from uuid import uuid4

import pytest
from cell import Peer, eventually
from shells import Proxy, done, in_both, lose_first

import skeindb

APP = """
export const table = "counts"
export function add(n, db) {
  const sum = (db.get("counts", db.key) ?? 0) + n
  db.put("counts", db.key, sum)
  return sum
}
export function echo(input) { return input }
export function silent() {}
export function reject(status) { throw refuse(status, "not today") }
export function bug() { throw new Error("broken") }
export async function slow(input, flow) {
  await flow.sleep("3s")
  return input
}
"""


def deploy(peer, name, code=APP):
    peer.create_table("counts")
    file = peer.folder.with_name(f"{name}.js")
    file.write_text(code)
    eventually(lambda: peer.command("app", "deploy", file))


@pytest.fixture(scope="module")
def peer(solo):
    deploy(solo, "demo")
    return solo


@in_both
async def test_replies_and_typed_errors(connect, peer):
    db = await connect(peer.http)
    for value in {"a": [1]}, b"\xff", skeindb.Blob(b"\x89", "image/png"):
        assert await done(db.call("demo", "echo", value)) == value
    assert await done(db.call("demo", "silent")) is None
    for status in 401, 409, 429:
        with pytest.raises(skeindb.AppRefused) as raised:
            await done(db.call("demo", "reject", status))
        assert (raised.value.status, raised.value.detail) == (status, "not today")
    with pytest.raises(skeindb.AppFailed, match="broken"):
        await done(db.call("demo", "bug"))
    with pytest.raises(skeindb.Refused, match="app-not-found"):
        await done(db.call("demo", "absent"))
    with pytest.raises(skeindb.Invalid):
        await done(db.call("demo", "add", 1, key=""))


@in_both
async def test_a_retried_call_takes_effect_once(connect, peer):
    cut, key, id = lose_first(b"POST"), f"a/b {uuid4()}", uuid4()
    db = await connect(Proxy(peer.http, cut).http)
    assert await done(db.call("demo", "add", 5, key=key)) == 5 and cut.lost
    for _ in range(2):
        assert await done(db.call("demo", "add", 1, key=key, id=id)) == 6
    assert (await done(db.table("counts").get(key))).value == 6


def test_a_rejected_retry_does_not_claim_that_nothing_was_written(peer):
    deploy(peer, "brief")
    cut = lose_first(b"POST", lambda: deploy(peer, "brief", "export function other() {}"))
    with pytest.raises(skeindb.OutcomeUnknown, match="app-not-found"):
        skeindb.connect(Proxy(peer.http, cut).http).call("brief", "add", 1, key="brief")


def test_the_result_of_an_id_never_changes(peer):
    deploy(peer, "fixed")
    db, failed, done_once = skeindb.connect(peer.http), uuid4(), uuid4()
    assert db.call("fixed", "add", 1, key="fixed", id=done_once) == 1
    with pytest.raises(skeindb.AppFailed, match="broken"):
        db.call("fixed", "bug", id=failed)
    deploy(peer, "fixed", "export function bug() { return 1 }")
    with pytest.raises(skeindb.AppFailed, match="broken"):
        db.call("fixed", "bug", id=failed)
    assert db.call("fixed", "bug") == 1
    with pytest.raises(skeindb.OutcomeUnknown, match="app-not-found"):
        db.call("fixed", "add", 1, key="fixed", id=done_once)


def test_a_workflow_outlasts_the_timeouts_of_the_client_and_the_server(tmp_path, request):
    peer = Peer(tmp_path / "db", "--solo", "--request-timeout", "1s")
    request.addfinalizer(peer.kill)
    deploy(peer, "demo")
    db = skeindb.connect(peer.http)
    with pytest.raises(skeindb.OutcomeUnknown, match="repeat the call") as unknown:
        db.within(1.5).call("demo", "slow", 7)
    assert db.call("demo", "slow", 7, id=unknown.value.id) == 7
