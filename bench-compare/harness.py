"""Servers, load, resource usage and plots for the benchmark scripts."""

import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request

HERE = os.path.dirname(os.path.abspath(__file__))
ROOT = os.path.dirname(HERE)
SKEIN = os.environ.get("SKEIN") or os.path.join(ROOT, "target/release/skein")
TOOLS = os.environ.get("SKEIN_TOOLS") or SKEIN + "-tools"
SECONDS = os.environ.get("SECONDS_EACH", "3")
DATA = os.environ.get("DATA") or os.path.join(HERE, "target/curves")
# Not the usual ports: a database that runs here already is not to be measured, let alone written to.
PORT = 28070


def ask(method, url, body=None):
    request = urllib.request.Request(url, method=method, data=body)
    with urllib.request.urlopen(request, timeout=10) as answer:
        return answer.read().decode()


def until(what, done, patience=60):
    """Tries again until `done` gives something."""
    end = time.monotonic() + patience
    while True:
        try:
            found = done()
            if found:
                return found
        except (OSError, urllib.error.URLError):
            pass
        if end < time.monotonic():
            sys.exit(f"{sys.argv[0]}: {what}: not within {patience} s")
        time.sleep(0.1)


def build():
    if "SKEIN" not in os.environ:
        command = "cargo build --release --quiet -p skein -p skein-tools"
        subprocess.run(command.split(), cwd=ROOT, check=True)


def proc(pid, name):
    """The contents of a file in /proc, or an empty string if the process has exited."""
    try:
        with open(f"/proc/{pid}/{name}") as file:
            return file.read()
    except (FileNotFoundError, ProcessLookupError):
        return ""


def stat(pid):
    """The fields of /proc/PID/stat after the command name."""
    return proc(pid, "stat").rpartition(")")[2].split()


def cpu_seconds(pids):
    """User and system time, including that of children that have exited."""
    return sum(int(ticks) for pid in pids for ticks in stat(pid)[11:15]) / os.sysconf("SC_CLK_TCK")


def run_load(command, workload, **options):
    """Runs a load generator, and returns the JSON report of its last run."""
    if "ops" not in options:
        options = {"duration": SECONDS + "s", "warmup": "1s", **options}
    with tempfile.NamedTemporaryFile() as results:
        command = [*command, "--workload", workload, "--json", results.name]
        for name, value in options.items():
            command += ["--" + name.replace("_", "-")] + ([] if value is True else [str(value)])
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        run = json.load(results)["runs"][-1]
    if run["errors"]:
        print(f"  {run['system']} {workload} {options}: errors {run['errors']}", file=sys.stderr)
    return run


def latency(run):
    """Describes the latency of a fixed-rate run."""
    if not run["ops"]:
        return "all requests failed"
    p50, p99 = (run["latency_us"][name] / 1000 for name in ("p50", "p99"))
    text = f"p50 {p50:.2f} ms, p99 {p99:.2f} ms, p99 / p50 {p99 / p50:.1f}"
    if run["ops_per_second"] < 0.98 * run["rate"]:
        text += f" (overloaded: reached {run['ops_per_second']:,.0f}/s)"
    return text


class Cell:
    """Skein servers for the duration of a `with` block. Each cohort has up to three replicas."""

    def __init__(self, nodes=1, cohorts=1, flags=(), etcd=False):
        self.nodes, self.cohorts, self.flags, self.servers = nodes, cohorts, flags, []
        self.etcd = etcd

    def __enter__(self):
        try:
            return self.start()
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise

    def start(self):
        os.makedirs(DATA, exist_ok=True)
        self.dir = tempfile.mkdtemp(dir=DATA)
        self.urls = [f"http://127.0.0.1:{PORT + 10 * node}" for node in range(self.nodes)]
        for node in range(self.nodes):
            port = PORT + 10 * node
            role = ["--solo"]
            if 1 < self.nodes:
                role = ["--peer-addr", f"127.0.0.1:{port + 2}"]
                role += ["--hail", f"0xA0=127.0.0.1:{PORT + 2}"] if node else []
            command = [SKEIN, "serve", "--init", "--host", hex(0xA0 + node), "--cell", "0xCE12", *role, *self.flags]
            command += ["--http-addr", f"127.0.0.1:{port}", "--admin-addr", f"127.0.0.1:{port + 1}", f"{self.dir}/{node}"]
            command += ["--etcd-addr", f"127.0.0.1:{port + 3}"] if self.etcd else []
            log = open(f"{self.dir}/{node}.log", "w")
            self.servers.append(subprocess.Popen(command, stdout=log, stderr=log))
        self.pids = [server.pid for server in self.servers]
        self.load = [TOOLS, "bench", "--url", ",".join(self.urls)]
        for url in self.urls:
            until(f"{url} answers", lambda url=url: ask("GET", url + "/flock"))
        if 1 < self.nodes:
            hosts = ["0x%X" % (0xA0 + node) for node in range(self.nodes)]
            replicas = [{hosts[(3 * cohort + n) % self.nodes] for n in range(3)}
                        for cohort in range(self.cohorts)]
            atlas = json.dumps([{"hosts": sorted(group)} for group in replicas]).encode()
            until("the atlas is taken", lambda: ask("PUT", self.urls[0] + "/atlas", atlas) or True)
            for url in self.urls:
                until("the atlas is settled", lambda url=url: "issuing" not in (told := ask("GET", url + "/atlas"))
                      and "moving" not in told and "settled" in told)
        return self

    def __exit__(self, failure=None, *_):
        for server in self.servers:
            server.terminate()
        for server in self.servers:
            server.wait()
        for node in range(len(self.servers) if failure else 0):
            with open(f"{self.dir}/{node}.log") as log:
                print(f"The end of server {node}'s log:\n", *log.readlines()[-50:], sep="", file=sys.stderr)
        shutil.rmtree(self.dir)

    def bench(self, workload, **options):
        """Operations a second."""
        return run_load(self.load, workload, direct=True, **options)["ops_per_second"]


COLOURS = ["#1f6fb4", "#c2571a", "#2a8a4a", "#8a4fb0", "#666666"]


def short(number):
    for unit, size in (("M", 1_000_000), ("k", 1000)):
        if size <= number and number % (size // 10) == 0:
            return f"{number / size:g}{unit}"
    return f"{number:g}"


def draw(path, label, unit, lines, log_x=False):
    """Plots `lines`, {name: {x: y}}, as SVG. The y axis is logarithmic; zero is at its bottom."""
    width, height, left, right, top, bottom = 560, 300, 54, 70, 14, 42
    xs = sorted({x for line in lines.values() for x in line})
    ys = [y for line in lines.values() for y in line.values() if y]
    if not ys:
        return
    low, high = math.floor(math.log10(min(ys))), math.ceil(math.log10(max(ys)))
    scale = math.log10 if log_x else float
    if not log_x:
        steps = (digit * 10**power for power in range(9) for digit in (1, 2, 5))
        step = next(step for step in steps if xs[-1] <= 10 * step)
        xs = range(0, xs[-1] + step, step)
    span = scale(xs[-1]) - scale(xs[0])

    def x(value):
        return left + (width - left - right) * (scale(value) - scale(xs[0])) / span

    def y(value):
        value = value or 10**low
        return top + (height - top - bottom) * (high - math.log10(value)) / max(1, high - low)

    out = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12" fill="#333">',
           f'<rect width="{width}" height="{height}" fill="#fff"/>']
    for power in range(low, high + 1):
        at = y(10**power)
        out.append(f'<path d="M{left} {at:.1f}H{width - right}" stroke="#ddd"/>')
        out.append(f'<text x="{left - 6}" y="{at + 4:.1f}" text-anchor="end">{short(10**power)}</text>')
    for value in xs:
        out.append(f'<text x="{x(value):.1f}" y="{height - bottom + 18}" text-anchor="middle">{short(value)}</text>')
    out.append(f'<text x="{(left + width - right) / 2}" y="{height - 6}" text-anchor="middle">{label}</text>')
    out.append(f'<text x="{left}" y="{top - 3}" font-size="11">{unit}</text>')
    for row, ((name, line), colour) in enumerate(zip(lines.items(), COLOURS), 1):
        if not line:
            continue
        dots = [(round(x(at), 1), round(y(value), 1)) for at, value in sorted(line.items())]
        points = " ".join(f"{cx},{cy}" for cx, cy in dots)
        out.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>')
        if len(dots) <= 20:
            out += [f'<circle cx="{cx}" cy="{cy}" r="3" fill="{colour}"/>' for cx, cy in dots]
        legend = f'x="{width - right + 8}" y="{top + 16 * row}"'
        out.append(f'<text {legend} fill="{colour}">{name}</text>')
    with open(path, "w") as file:
        file.write("\n".join(out + ["</svg>", ""]))
