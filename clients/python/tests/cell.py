"""Real peers for tests."""

import atexit
import json
import os
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
SKEIN = os.path.abspath(os.environ.get("SKEIN") or ROOT / "target/debug/skein")


def reserve_address():
    """On Linux, no other process is assigned this port, even while its peer is down."""
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    port = holder.getsockname()[1]
    if sys.platform == "linux":
        # A server can still bind to the port, because this socket does not listen.
        atexit.register(holder.close)
    else:
        holder.close()
    return f"127.0.0.1:{port}"


def eventually(function, seconds=60):
    deadline = time.monotonic() + seconds
    while True:
        try:
            return function()
        except Exception:
            if deadline < time.monotonic():
                raise
            time.sleep(0.05)


class Peer:
    def __init__(self, folder, *flags):
        self.folder = Path(folder)
        self.http, self.admin, self.peer = (reserve_address() for _ in range(3))
        self.flags = ["--http-addr", self.http, "--admin-addr", self.admin, *flags]
        if "--solo" not in flags:
            self.flags += ["--peer-addr", self.peer]
        self.start()

    def start(self):
        ready = self.folder.with_suffix(".ready")
        ready.unlink(missing_ok=True)
        command = [SKEIN, "serve", "--init", "--ready-file", ready, *self.flags, self.folder]
        with open(self.folder.with_suffix(".log"), "a") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            eventually(lambda: self.process.poll() or ready.stat(), 30)
            ready.stat()
        except OSError:
            self.kill()
            raise AssertionError(self.folder.with_suffix(".log").read_text()) from None

    def kill(self):
        self.process.kill()
        self.process.wait()

    def command(self, *arguments, token=""):
        env = {**os.environ, "SKEIN_ADMIN_URL": f"http://{self.admin}"}
        env.update({"SKEIN_TOKEN": token} if token else {})
        done = subprocess.run(
            [SKEIN, *arguments], env=env, capture_output=True, text=True, timeout=90
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def create_table(self, name, **settings):
        url = f"http://{self.admin}/admin/tables/{name}"
        request = urllib.request.Request(url, json.dumps(settings).encode(), method="PUT")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        eventually(lambda: opener.open(request).close())


def spread(peer, cohorts):
    peer.command("atlas", "apply", "--spread", "1,2,3", "--cohorts", str(cohorts), "--yes")
