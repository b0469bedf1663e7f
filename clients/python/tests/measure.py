"""Benchmarks a scan into polars against curl, in alternating runs."""

import statistics
import subprocess
import sys
import tempfile
import time

from cell import Peer

import skeindb

ROWS, SLICES, TURNS = 1_000_000, 4, 7

SCAN = """
import sys, time, polars, skeindb, skeindb.frames
def megabytes(name):
    return int(open("/proc/self/status").read().split(name)[1].split()[0]) * 1024 / 1e6
before, begun = megabytes("VmRSS:"), time.monotonic()
frame = skeindb.connect(sys.argv[1]).table(1).scan(slices=int(sys.argv[2])).to_polars()
print(time.monotonic() - begun, before, megabytes("VmHWM:"), len(frame))
"""


def curl(address):
    begun = time.monotonic()
    command = ["curl", "-fsS", "--noproxy", "*", "-H", "accept: application/x-ndjson"]
    urls = [f"http://{address}/table/1?slice={n}&nslices={SLICES}" for n in range(SLICES)]
    streams = [subprocess.Popen([*command, url], stdout=subprocess.DEVNULL) for url in urls]
    assert not any([it.wait() for it in streams])
    return time.monotonic() - begun


def scans(address):
    db = skeindb.connect(address, timeout=120)
    for start in range(0, ROWS, 5000):
        batch = skeindb.Batch()
        for number in range(start, start + 5000):
            # The JSON of a value has 100 bytes.
            batch.put(db.table(1), f"{number:010}", {"balance": 100, "note": f"{number:075}"})
        db.commit(batch)
    curl(address)
    turns = []
    for _ in range(TURNS):
        theirs = curl(address)
        line = subprocess.check_output([sys.executable, "-c", SCAN, address, str(SLICES)])
        ours, before, peak, rows = map(float, line.split())
        assert rows == ROWS
        turns.append((theirs / ours, theirs, ours, peak, peak - before))
        print(
            "ratio {:.2f}, curl {:.2f} s, polars {:.2f} s, peak {:.0f} MB (+{:.0f})".format(
                *turns[-1]
            )
        )
    medians = [statistics.median(column) for column in zip(*turns, strict=True)]
    print(
        "median {:.2f}, curl {:.2f} s, polars {:.2f} s, peak {:.0f} MB (+{:.0f})".format(*medians)
    )
    return 0.6 <= medians[0] and medians[3] <= 3 * ROWS * 110 / 1e6


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        peer = Peer(f"{folder}/db", "--solo")
        try:
            is_met = scans(peer.http)
        finally:
            peer.kill()
    sys.exit(0 if is_met else "the scan misses a target: 60 % of curl's rate, 3 times the data")
