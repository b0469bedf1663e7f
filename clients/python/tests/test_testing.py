"""The temporary server and its fixtures."""

import os
import re
import socket
import subprocess
import sys
import sysconfig
import tempfile

import pytest
from cell import ROOT, SKEIN, eventually

import skeindb
from skeindb.testing import Server


def assert_gone(url, folder):
    with socket.socket() as probe:
        assert probe.connect_ex(("127.0.0.1", int(url.rpartition(":")[2]))) != 0
    assert not list(folder.iterdir())


@pytest.mark.parametrize("run", range(2))
def test_each_test_has_an_empty_server(skein_db, run):
    assert skein_db.create_table("counts").add("n") == 1


def test_a_server_is_small_but_has_the_default_limits(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with Server() as server, skeindb.connect(server.url) as db:
        table = db.create_table("files")
        table.put("small", 1)
        assert 0 < sum(it.stat().st_blocks * 512 for it in tmp_path.rglob("*.segment")) < 9e6
        usage = subprocess.run(["du", "-sk", tmp_path], capture_output=True).stdout
        assert 0 < int(usage.split()[0]) * 1024 < 10e6
        table.put("large", value := os.urandom(12 << 20))
        assert table.get("large").value == value


def test_nothing_is_left_after_success_or_failure(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("SKEIN_MEMORY", "invalid, and ignored")
    with Server() as server:
        assert list(tmp_path.iterdir())
    with pytest.raises(skeindb.Unavailable, match="--no-such-flag"):
        Server("--no-such-flag")
    assert_gone(server.url, tmp_path)


def test_nothing_is_left_after_the_test_process_is_killed(tmp_path):
    code = "import os, skeindb.testing as t; s = t.Server(); print(s.url); os.kill(os.getpid(), 9)"
    env = {**os.environ, "TMPDIR": str(tmp_path)}
    child = subprocess.run([sys.executable, "-uc", code], env=env, capture_output=True, text=True)
    assert child.returncode == -9, child.stderr
    eventually(lambda: assert_gone(child.stdout, tmp_path))


def test_the_binary_comes_from_the_variable_then_the_package_then_the_path(tmp_path, monkeypatch):
    monkeypatch.setattr(sysconfig, "get_path", lambda name: str(tmp_path / name))
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.delenv("SKEIN")
    with pytest.raises(skeindb.Invalid, match="skeindb-server"):
        Server()
    for folder in tmp_path / "path", tmp_path / "scripts":
        folder.mkdir()
        (folder / "skein").symlink_to(SKEIN)
        with Server() as server:
            assert server.binary == str(folder / "skein")
    monkeypatch.setenv("SKEIN", "/no/such/file")
    with pytest.raises(skeindb.Invalid, match="/no/such/file"):
        Server()


def test_the_readme_fixture_applies_a_schema_and_deploys_an_app(tmp_path):
    blocks = re.findall(
        r"```python\n(.*?)```", (ROOT / "clients/python/README.md").read_text(), re.S
    )
    [example] = [it for it in blocks if "pytest.fixture" in it]
    (tmp_path / "test_example.py").write_text(example)
    (tmp_path / "app.schema").write_text("table users { unique: email; };")
    (tmp_path / "greeter.js").write_text("export const greet = (it) => `Hello, ${it.name}`")
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, check=True)


def test_an_app_is_deployed_with_its_secrets(skein_server, skein_db, tmp_path):
    app = tmp_path / "vault.js"
    app.write_text("export const matches = (text, db) => text === db.secret('KEY')")
    skein_server.deploy(app, secrets={"KEY": "open sesame"})
    assert skein_db.call("vault", "matches", "open sesame") is True
    app.write_text("export const")
    with pytest.raises(skeindb.Invalid, match="SyntaxError"):
        skein_server.deploy(app)


def test_an_app_is_deployed_with_another_allow_list(skein_server, skein_db, tmp_path):
    modules = ROOT / "clients/js/node_modules"
    if not (modules / "esbuild").exists():
        pytest.skip("esbuild is missing; run `npm ci` in clients/js")
    (tmp_path / "node_modules").symlink_to(modules)
    (tmp_path / "package.json").write_text("{}")
    app = tmp_path / "probe.js"
    app.write_text("""export const allow = { fetch: ["api.example"] }
        export async function get(url, flow) { return flow.step("get", () => flow.fetch(url)) }""")
    skein_server.deploy(app, allow={"fetch": [skein_server.url.removeprefix("http://")]})
    assert skein_db.call("probe", "get", f"{skein_server.url}/atlas")["status"] == 200
    assert "probe" in skein_server.command("app", "list")
    assert not list(tmp_path.glob(".skein-*"))


def test_the_disk_reserve_is_zero_unless_a_flag_sets_it():
    with Server("--disk-reserve", "1000000GiB") as server, skeindb.connect(server.url) as db:
        with pytest.raises(skeindb.Refused, match="disk-full"):
            db.table(1).put("a", 1)
    # The help text shows the variables that the server has received.
    with pytest.raises(skeindb.Unavailable, match="SKEIN_DISK_RESERVE=0"):
        Server("--help")
