#!/usr/bin/env python3
"""A soak test of five peers and a second cell, under kills, partitions and reshardings.

    run.py BINARY [MINUTES]     120 by default; needs root, for network namespaces

The cell has TLS, users, TTLs, indexes, an app and continuous backups. The test checks the history
of reads and writes, the app's counts, the second cell, a restore, and the growth of resources.
After a failure, its directory is kept. SKEIN_SEED selects the faults.
"""

import http.client
import itertools
import json
import os
import random
import shutil
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from statistics import median

sys.dont_write_bytecode = True
from history import Commit, Read, faults  # noqa: E402

PEERS, REMOTE, RESTORED = range(1, 6), 6, 7
# This peer is never killed, so that its leaks accumulate.
SURVIVOR = 5
ACCOUNTS = [f"a{number:02}" for number in range(60)]
TTL_SECONDS = 30
SCHEMA = """
table accounts { id: 1; retain: 2m; index: tag; unique: email; };
table sessions { id: 2; retain: 1m; };
table counts { id: 3; retain: 1m; };
"""
APP = """
export const on = { changed: "table accounts" }
const count = (db, key) => { db.put("counts", key, (db.get("counts", key) ?? 0) + 1) }
export function changed(change, db) { count(db, change.key) }
export function call(_, db) { count(db, "calls") }
"""
MEMORY, DESCRIPTORS = "memory (MiB)", "other file descriptors"
# The permitted ratio between the last and the second quarter of the run. Linear growth from zero
# would result in 2.3.
GROWTH_MAX = 1.3
# With the flags in `start`, a log is reclaimed at 56 MiB. A pinned log may be released by a later
# resharding, so the medians would not reveal it.
LOG, LOG_MIB_MAX = "largest log (MiB)", 120
# Transaction outcomes are retained for at least a day, so they grow throughout the run, and have a
# limit per write instead. With its triggers, a write makes up to three transactions. Each takes
# about 100 bytes on three replicas, and twice that during a resharding.
OUTCOMES, OUTCOME_BYTES_MAX = "transaction outcomes (bytes per write)", 3 * 100 * 3 * 2
# A resharding keeps two copies of the rows and all history, and takes longer as outcomes accumulate.
# In each quarter of the run, reshardings therefore start before the first of these fractions, and
# the growth of disk use is measured after the second. The gap is needed for a running and a queued
# resharding, which together have taken eight minutes under faults.
RESHARD_UNTIL, SETTLED_FROM = 1 / 3, 2 / 3
DISK = "disk without outcomes (MiB)"
# These parts of the disk use are only reported, to show where any growth comes from.
TREES = "disk without outcomes, logs and blob files (KiB)"
BLOBS = "blob files (MiB)"
# The permitted ratio between the peak and the settled disk use: two copies, each with up to twice
# the usual history.
DISK_PEAK_MAX = 2 * 2
# The number of open store files depends on the number of replicas, which is random. Its limit is
# the size of the descriptor cache, plus room for directories and for files that are being written.
STORE_FILES, STORE_FILES_MAX = "open store files", 256 + 32

processes, commits, reads, tally = {}, [], [], Counter()
stopping, ids = threading.Event(), itertools.count(1)


def ip(host):
    return f"10.9.0.{host}"


def shell(command):
    done = subprocess.run(["bash", "-ec", command], capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout.strip()


def skein(words, cell="main"):
    return shell(f". {cell}/admin.env; {BINARY} {words}")


def until(what, condition, seconds=300):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.2)
    return result


def start(host, cell="main"):
    flags = ["--join", f"{cell}/{ip(host)}.ticket", "--memory=256MiB", "--group-credentials=links"]
    # Large preallocated logs would hide the growth of the stores.
    flags += ["--log-segment=8MiB", "--checkpoint-every=16MiB"]
    flags += ["--backup-to", os.path.abspath("backups")] * (cell == "main")
    with open(f"{host}.log", "a") as log:
        command = ["ip", "netns", "exec", f"h{host}", BINARY, "serve", *flags, f"db{host}"]
        processes[host] = subprocess.Popen(command, stdout=log, stderr=log)


class Client:
    def __init__(self, token, cell="main", hosts=PEERS):
        context = ssl.create_default_context(cafile=f"{cell}/ca.pem")
        self.connections = [
            http.client.HTTPSConnection(ip(it), 7070, timeout=30, context=context) for it in hosts
        ]
        self.token = token

    def attempt(self, method, path, body=None, headers=()):
        """Returns the response of a random peer, or None if the outcome is unknown or it is unavailable."""
        connection = random.choice(self.connections)
        body = body if body is None else json.dumps(body)
        try:
            connection.request(method, path, body, {"Authorization": f"Bearer {self.token}", **dict(headers)})
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException):
            return connection.close()
        response.value = json.loads(content or "null")
        return None if response.status in (503, 504) else response

    def send(self, *request, expected=(200,)):
        response = until(request[:2], lambda: self.attempt(*request))
        assert response.status in expected, f"{request[:2]}: {response.status} {response.value}"
        return response

    def read(self, *request, **selection):
        sent, response = time.monotonic(), self.send(*request)
        rows = {row["key"]: (row["time"], row["value"]) for row in response.value if row}
        reads.append(Read(sent, time.monotonic(), int(response.headers["Read-TxClock"]), rows, **selection))
        return rows

    def values(self, path):
        return {row["key"]: row["value"] for row in self.send("GET", path).value}


def transfer(client):
    keys, number = random.sample(ACCOUNTS, 2), next(ids)
    rows = client.read("POST", "/batch-read", [{"table": "accounts", "key": key} for key in keys], keys=keys)
    writes = {}
    for key, amount in zip(keys, (-1, 1)):
        version, old = rows.get(key, (0, {"balance": 0}))
        writes[key] = (
            version,
            {"balance": old["balance"] + amount, "tag": number % 8, "email": f"{key}-{number}"},
        )
    batch = [
        {"table": "accounts", "key": key, "op": "put", "value": value, "conditionTxClock": version}
        for key, (version, value) in writes.items()
    ]
    headers = {"Transaction-ID": number}
    response = client.attempt("POST", "/batch-write", batch, headers)
    assert response is None or response.status in (200, 412), response.value
    tally["outcomes looked up"] += response is None
    response = response or client.send("GET", "/tx-status", None, headers, expected=(200, 409))
    if response.status == 200:
        commits.append(Commit(time.monotonic(), int(response.headers["Value-TxClock"]), writes))


def query(client):
    if (tag := random.randrange(9)) == 8:
        client.read("GET", "/accounts")
    else:
        client.read("GET", f"/accounts?by=tag&is={tag}", tag=tag)


def call(client):
    client.send("POST", "/soak@call", 0, {"Transaction-ID": next(ids)}, expected=(204,))
    tally["calls"] += 1


sessions = deque(maxlen=1500)


def use_session(client):
    """Writes a row with a TTL, and reads an earlier one. These rows also keep compaction busy."""
    path, value = f"/sessions/{next(ids)}", random.randbytes(3000).hex()
    if response := client.attempt("PUT", path, value, {"Expires-In": TTL_SECONDS}):
        assert response.status == 200, response.value
        tally["sessions"] += 1
        sessions.append((path, value, int(response.headers["Value-TxClock"]) + TTL_SECONDS * 10**6))
        path, value, expiry = random.choice(sessions)
        response = client.send("GET", path, expected=(200, 404))
        is_live = int(response.headers["Read-TxClock"]) < expiry
        assert response.value == value if is_live else response.status == 404, f"{path} expires at {expiry}"
        tally["live rows read" if is_live else "expired rows read"] += 1


def repeat(pause, function, *arguments):
    try:
        while not stopping.wait(pause):
            function(*arguments)
    finally:
        stopping.set()


def wait_until_healthy():
    until("a healthy cell", lambda: skein("status --check &> status.txt && echo yes || true"))


def reshard(cohorts):
    """Returns False if the progress of an earlier resharding has invalidated the plan."""
    try:
        return bool(skein(f"atlas apply --spread all --cohorts {cohorts} --yes --detach"))
    except AssertionError as error:
        if "412 Precondition Failed" not in str(error):
            raise
        return False


def inject_fault(rng, began, quarter_seconds):
    assert all(it.poll() is None for it in processes.values()), "a peer has exited"
    if rng.random() < 0.5 and (time.monotonic() - began) / quarter_seconds % 1 < RESHARD_UNTIL:
        tally["atlas changes" if reshard(rng.choice([2, 4, 8])) else "outdated plans"] += 1
    victims, seconds = rng.sample([*PEERS, REMOTE], rng.choice([1, 1, 2])), rng.uniform(1, 15)
    is_kill = SURVIVOR not in victims and rng.random() < 0.7
    print(
        time.strftime("%T"), "kill" if is_kill else "partition", victims, f"for {seconds:.0f} s", flush=True
    )
    tally["kills" if is_kill else "partitions"] += 1
    if is_kill:
        for host in victims:
            processes[host].kill()
            processes[host].wait()
        time.sleep(seconds)
        for host in victims:
            start(host, "remote" if host == REMOTE else "main")
    else:
        links = [(a, b) for a, b in itertools.permutations(processes, 2) if (a in victims) != (b in victims)]
        # A wrong hardware address drops packets silently. Clients still reach both sides.
        shell(";".join(f"ip -n h{a} neigh replace {ip(b)} lladdr 2:0:0:0:0:1 dev eth0" for a, b in links))
        time.sleep(seconds)
        shell(";".join(f"ip -n h{a} neigh del {ip(b)} dev eth0" for a, b in links))
    wait_until_healthy()


def disk_bytes(arguments):
    return int(shell(f"du -scB1 {arguments} | tail -n 1").split()[0])


def count_descriptors(proc):
    """Counts distinct open store files, and other descriptors, including duplicates and deleted files."""
    targets = []
    for descriptor in (proc / "fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(os.readlink(descriptor))
    files = {it for it in targets if "/cohorts/" in it and not it.endswith(" (deleted)")}
    return len(files), len(targets) - len(files)


def measure(samples):
    proc = Path(f"/proc/{processes[SURVIVOR].pid}")
    samples[MEMORY].append(int((proc / "status").read_text().split("RssAnon:")[1].split()[0]) >> 10)
    store_files, others = count_descriptors(proc)
    samples[STORE_FILES].append(store_files)
    samples[DESCRIPTORS].append(others)
    samples[DISK].append(disk_bytes("--exclude=tx db?") >> 20)
    samples[TREES].append(disk_bytes("--exclude=tx --exclude=log --exclude=blobs db?") >> 10)
    samples[BLOBS].append(disk_bytes("db?/cohorts/*/*/blobs") >> 20)
    writes = len(commits) + tally["calls"] + tally["sessions"]
    samples[OUTCOMES].append(disk_bytes("db?/cohorts/*/*/tx") // max(writes, 1))
    samples[LOG].append(max(map(int, shell("du -sm db?/log | cut -f 1").split())))
    Path("resources.json").write_text(json.dumps(samples))


def set_up():
    """Starts both cells, and returns a client token for each."""
    shell("mount -t tmpfs none /run; mkdir links; ip link set lo up")
    shell(f"ip link add hub up type bridge; ip addr add {ip(254)}/24 dev hub")
    for host in *PEERS, REMOTE, RESTORED:
        shell(f"""ip netns add h{host}; ip link add v{host} up master hub type veth peer eth0 netns h{host}
            ip -n h{host} addr add {ip(host)}/24 dev eth0
            ip -n h{host} link set eth0 up; ip -n h{host} link set lo up""")
    Path("schema").write_text(SCHEMA)
    Path("soak.js").write_text(APP)
    cells, tokens = {}, {}
    for cell, hosts in {"main": PEERS, "remote": [REMOTE]}.items():
        shell(f"{BINARY} tickets {cell} {' '.join(map(ip, hosts))}; cp {cell}/ca.pem links/{cell}.pem")
        for host in hosts:
            start(host, cell)
        until("all peers", lambda: skein("status || true", cell).count(" healthy ") == len(hosts))
        skein("atlas apply --spread all --cohorts 2 --yes", cell)
        skein("schema apply schema --wait", cell)
        skein(f"user add link --grant 'copy soak' > links/{cell}.token", cell)
        tokens[cell] = skein("user add client --grant 'read *; write *; call soak'", cell)
        cell_id = json.loads(skein("status --json", cell))["cell"]
        cells[cell] = {"cell": cell_id, "at": [f"https://{ip(host)}:7070" for host in hosts]}
    Path("soak.json").write_text(
        json.dumps({"cells": cells, "tables": [{"table": "accounts", "writer": "main"}]})
    )
    for cell in cells:
        skein("group apply soak.json", cell)
    skein("user add soak --grant 'read *; write *'")
    skein("app deploy soak.js")
    skein("backup schedule --every 5m")
    wait_until_healthy()
    return tokens


def open_deleted_files():
    folders = " ".join(f"/proc/{it.pid}/fd" for it in processes.values())
    return shell(f"find {folders} -lname '{os.getcwd()}/*(deleted)' || true")


def check_data(tokens):
    wait_until_healthy()
    client, remote = Client(tokens["main"]), Client(tokens["remote"], "remote", [REMOTE])
    client.read("GET", "/accounts")
    found = list(itertools.islice(faults(commits, reads), 5))
    assert not found, "\n".join(found)
    counts = Counter(key for commit in commits for key in commit.writes) + Counter(calls=tally["calls"])
    until(f"the app's counts to be {counts}", lambda: client.values("/counts") == counts)
    until("equal rows in the second cell", lambda: remote.values("/accounts") == client.values("/accounts"))
    until("all sessions to expire", lambda: not client.values("/sessions"))
    until("abandoned snapshots to be deleted", lambda: not any(Path().glob("db?/cohorts/*/*.incoming")))
    # History is pinned until the next scheduled backup.
    until("the sessions' space to be reclaimed", lambda: disk_bytes("db?/cohorts/*/*/blobs") < 1 << 20, 900)
    until("deleted files to be closed", lambda: not open_deleted_files())

    skein("backup create backups")
    skein("backup verify backups --read")
    shell(f"{BINARY} tickets restored {ip(RESTORED)}")
    shell(f"{BINARY} restore backups db{RESTORED} --join restored/{ip(RESTORED)}.ticket")
    start(RESTORED, "restored")
    restored = Client(tokens["main"], "restored", [RESTORED])
    for path in "/accounts", "/accounts?by=tag&is=1", "/counts", "/sessions":
        assert restored.send("GET", path).value == client.send("GET", path).value, (
            f"the restored {path} differs"
        )
    assert not shell("grep -l panicked *.log || true"), "a peer has panicked"


def quarterly_medians(values, start):
    """Returns the median of each quarter, without the fraction of the quarter that precedes `start`."""
    quarters = [values[len(values) * it // 4 : len(values) * (it + 1) // 4] for it in range(4)]
    return [median(it[int(len(it) * start) :]) for it in quarters]


def check_growth(samples, minutes):
    second, last, peak = {}, {}, {}
    for name, values in samples.items():
        medians = quarterly_medians(values, SETTLED_FROM if name in (DISK, TREES, BLOBS) else 0)
        second[name], last[name], peak[name] = medians[1], medians[3], max(values)
        print(f"{name}, median of each quarter: {medians}, peak: {peak[name]}")
    assert peak[LOG] <= LOG_MIB_MAX, "a log was not reclaimed"
    if minutes < 60:
        print("SKIPPED soak-length: resources level off only in a run of an hour or more")
        return
    for name in MEMORY, DESCRIPTORS, DISK, LOG:
        assert last[name] <= GROWTH_MAX * second[name], f"still growing: {name}"
    assert last[OUTCOMES] <= OUTCOME_BYTES_MAX, "transaction outcomes take too much space"
    assert peak[DISK] <= DISK_PEAK_MAX * second[DISK], "the peak disk use is too high"
    assert peak[STORE_FILES] <= STORE_FILES_MAX, "too many store files are open"


def main(minutes):
    seed, directory = int(os.environ.get("SKEIN_SEED", "1")), tempfile.mkdtemp(prefix="skein-soak-")
    print(f"SKEIN_SEED={seed}, in {directory}", flush=True)
    os.chdir(directory)
    tokens, samples = set_up(), defaultdict(list)
    clients = [(0.3, transfer)] * 4 + [(0.1, use_session)] * 3 + [(0.3, query), (0.5, call)]
    tasks = [(*it, Client(tokens["main"])) for it in clients]
    tasks += [(15, inject_fault, random.Random(seed), time.monotonic(), 15 * minutes), (10, measure, samples)]
    with ThreadPoolExecutor(len(tasks)) as pool:
        running = [pool.submit(repeat, *task) for task in tasks]
        try:
            stopping.wait(60 * minutes)
        finally:
            stopping.set()
    for task in running:
        task.result()
    print(f"{len(commits)} commits, {len(reads)} reads, {dict(tally)}", flush=True)
    assert 60 * minutes < min(len(commits), tally["live rows read"]), "too few requests have succeeded"
    assert minutes // 10 <= tally["atlas changes"], "too few atlas changes were accepted"
    check_data(tokens)
    check_growth(samples, minutes)
    for process in processes.values():
        process.kill()
        process.wait()
    shutil.rmtree(directory)
    print("passed")


if len(sys.argv) not in (2, 3) or not os.access(sys.argv[1], os.X_OK):
    sys.exit(__doc__)
if os.environ.pop("SOAK_IS_ISOLATED", None) is None:
    # The PID namespace ends all servers when this script exits.
    isolated = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", sys.executable, *sys.argv]
    os.execvpe("unshare", isolated, os.environ | {"SOAK_IS_ISOLATED": "1"})
BINARY = Path(sys.argv[1]).resolve()
main(float(sys.argv[2]) if len(sys.argv) == 3 else 120)
