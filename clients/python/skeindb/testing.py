"""A temporary server for tests. `skeindb.pytest_plugin` provides it as a fixture."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sysconfig
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from time import monotonic, sleep
from uuid import uuid4

from .core.ownership import Owner
from .errors import Invalid, Unavailable

# The pipe closes when the test process ends, even if it was killed.
_WATCHDOG = 'read -r _; kill -9 "$1"; rm -rf "$2" || { sleep 1; rm -rf "$2"; }'


def _find_binary() -> str:
    if given := os.environ.get("SKEIN"):
        if found := shutil.which(given):
            return found
        raise Invalid("SKEIN", f"{given} is not an executable file")
    # The skeindb-server package installs here, even if the environment is not activated.
    if found := shutil.which("skein", path=sysconfig.get_path("scripts")) or shutil.which("skein"):
        return found
    raise Invalid("SKEIN", "set it to the server binary, install skeindb-server, or extend PATH")


class Server:
    """Starts an empty single-peer cell on free loopback ports. Use it in a `with` statement.

    `flags` are passed to `skein serve`. `timeout` is the number of seconds to wait for the start.
    """

    def __init__(self, *flags: str, timeout: float = 60) -> None:
        self.binary = _find_binary()
        """The path of the `skein` command: from `SKEIN`, the skeindb-server package, or `PATH`."""
        self._owner = Owner("server")
        with ExitStack() as cleanup:
            # A `TemporaryDirectory` would be deleted when a forked child exits.
            folder = Path(tempfile.mkdtemp(prefix="skein-"))
            cleanup.callback(shutil.rmtree, folder)
            ready, log = folder / "ready.json", folder / "log"
            command = [self.binary, "serve", "--solo", "--init", "--ready-file", str(ready)]
            command += ["--http-addr", "127.0.0.1:0", "--admin-addr", "127.0.0.1:0"]
            command += ["--sparse-log", *flags]
            # Settings for a real server, such as its backup target, must not apply to this one.
            env = {name: it for name, it in os.environ.items() if not name.startswith("SKEIN_")}
            # A flag cannot be repeated, whereas a variable lets `flags` override it.
            env["SKEIN_DISK_RESERVE"] = "0"
            with log.open("wb") as output:
                server = subprocess.Popen(
                    [*command, folder / "data"],
                    env=env,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                )
            cleanup.callback(cleanup.enter_context(server).kill)
            watchdog = subprocess.Popen(
                ["/bin/sh", "-c", _WATCHDOG, "sh", str(server.pid), folder],
                env={"PATH": os.defpath},
                stdin=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            cleanup.callback(cleanup.enter_context(watchdog).kill)
            deadline = monotonic() + timeout
            while not ready.exists():
                if server.poll() is not None or deadline < monotonic():
                    raise Unavailable(f"the test server did not start; its log:\n{log.read_text()}")
                sleep(0.005)
            addresses = json.loads(ready.read_text())
            self.url = f"http://{addresses['http']}"
            """The URL of the data port, for `connect` and the command line's `--url`."""
            self.admin_url = f"http://{addresses['admin']}"
            self._env = {**env, "SKEIN_URL": self.url, "SKEIN_DIR": str(folder / "data")}
            self._cleanup = cleanup.pop_all()

    def deploy(
        self,
        file: str | Path,
        *,
        name: str | None = None,
        secrets: Mapping[str, str] | None = None,
        allow: Mapping[str, object] | None = None,
    ) -> None:
        """Deploys an app and sets its secrets. `name` defaults to the file's stem.

        `allow` replaces the app's `allow` export, which requires esbuild in the app's project.
        """
        file = Path(file)
        name = name or file.stem
        with ExitStack() as cleanup:
            if allow is not None:
                source, value = json.dumps(f"./{file.name}"), json.dumps(dict(allow))
                file = file.with_name(f".skein-{uuid4()}.js")
                cleanup.callback(file.unlink, missing_ok=True)
                file.write_text(f"export * from {source}; export const allow = {value};")
            self.command("app", "deploy", file, "--name", name)
        for secret, value in (secrets or {}).items():
            self.command("app", "secret", "set", name, secret, stdin=value)

    def command(self, *words: str | Path, stdin: str = "") -> str:
        """Runs a `skein` command against this server. Returns its output, or raises `Invalid`."""
        command = [self.binary, *words]
        result = subprocess.run(command, env=self._env, input=stdin.encode(), capture_output=True)
        if result.returncode != 0:
            raise Invalid("command", result.stderr.decode().strip())
        return result.stdout.decode()

    def __enter__(self) -> Server:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stops the server, and deletes its data. In a forked child, this has no effect."""
        if self._owner.is_current():
            self._cleanup.close()
