"""Checks a history of timestamped reads and conditional writes.

Commit timestamps define a serial order. Every read must agree with that order, and must include
every version of its rows that any client had seen before the read was sent.

>>> def history(*, based_on=10, read=(5.0, 6.0, 25, {"a": (20, "new")})):
...     commits = [Commit(1.0, 10, {"a": (0, "old")}), Commit(3.0, 20, {"a": (based_on, "new")})]
...     return [fault.split(":")[0] for fault in faults(commits, [Read(*read)])]
>>> history()
[]
>>> history(based_on=0)
['lost update']
>>> history(read=(5.0, 6.0, 15, {"a": (10, "old")}))
['stale read']
>>> history(read=(2.0, 6.0, 25, {"a": (10, "old")})), history(read=(5.0, 6.0, 25, {}))
(['wrong read'], ['wrong read'])
"""

from bisect import bisect_right
from collections import defaultdict, namedtuple

# `sent` and `returned` are readings of the client's clock, and `time` is a Skein timestamp.
# `writes` maps each key to the version that the write required, and the new value.
Commit = namedtuple("Commit", "returned time writes")
# `rows` maps each key to its version and value. `keys` or `tag` selects the rows; the default is all.
Read = namedtuple("Read", "sent returned time rows keys tag", defaults=(None, None))


def faults(commits, reads):
    """Yields a description of each violation."""
    times, values, first_seen = defaultdict(lambda: [0]), {}, {}
    for commit in sorted(commits, key=lambda it: it.time):
        for key, (required, value) in commit.writes.items():
            if times[key][-1] != required:
                yield f"lost update: {commit} replaced version {times[key][-1]} of {key}"
            times[key].append(commit.time)
            values[key, commit.time], first_seen[key, commit.time] = value, commit.returned
    for read in reads:
        for key, (time, _) in read.rows.items():
            first_seen[key, time] = min(read.returned, first_seen.get((key, time), read.returned))
    for read in reads:
        expected = {}
        for key in read.keys or times:
            position = bisect_right(times[key], read.time)
            time = times[key][position - 1]
            if time and (read.tag is None or values[key, time]["tag"] == read.tag):
                expected[key] = time, values[key, time]
            if position < len(times[key]) and first_seen[key, times[key][position]] < read.sent:
                yield f"stale read: {read} lacks version {times[key][position]} of {key}"
        if expected != read.rows:
            yield f"wrong read: {read} should have returned {expected}"
