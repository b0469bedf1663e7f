#!/usr/bin/env python3
"""Reads the output of tests. crates/testkit writes the markers.

report.py timeouts LOG         prints the failed tests if all may be retried, and fails otherwise
report.py summary ALLOWED LOG  prints skips and retries, and fails for a skip that is not allowed
"""

import re
import sys
from pathlib import Path


def is_timeout(output):
    r"""Whether every panic in the output of a failed test is a missed latency limit.

    >>> late = "thread 'a' panicked at a.rs:1:1:\nTIMEOUT: took 4s\n"
    >>> is_timeout(late), is_timeout(late + "panicked at a.rs:2:1:\na scoped thread panicked")
    (True, True)
    >>> is_timeout("panicked at a.rs:1:1:\na write is lost\n" + late), is_timeout("Error: TIMEOUT: ")
    (False, False)
    """
    panics = re.findall(r"panicked at .*\n?(.*)", output)
    causes = [message for message in panics if message != "a scoped thread panicked"]
    return bool(causes) and all(message.startswith("TIMEOUT: ") for message in causes)


def timeouts(log):
    r"""The failed tests of a `cargo test` run, or None unless timeouts explain its failure.

    >>> def binary(*panics):
    ...     tests = "".join(f"---- t{n} stdout ----\npanicked at a.rs:\n{it}\n" for n, it in enumerate(panics))
    ...     return f"{tests}test result: FAILED. 5 passed; {len(panics)} failed;\nerror: test failed, to rerun\n"
    >>> timeouts(binary("TIMEOUT: 1", "TIMEOUT: 2"))
    ['t0', 't1']
    >>> crash = "error: test failed, to rerun\n"
    >>> [timeouts(it) for it in (binary("TIMEOUT: 1", "lost"), binary("TIMEOUT: 1") + crash, crash, "")]
    [None, None, None, None]
    """
    failed = re.findall(r"^---- ([^\n]+) stdout ----\n(.*?)(?=^---- |^test result: )", log, re.M | re.S)
    counts = [int(it) for it in re.findall(r"^test result: FAILED\. \d+ passed; (\d+) failed", log, re.M)]
    binaries = re.findall(r"^error: (?:doc)?test failed", log, re.M)
    is_explained = 0 < len(failed) == sum(counts) and len(counts) == len(binaries)
    if is_explained and all(is_timeout(output) for _, output in failed):
        return [name for name, _ in failed]
    return None


def skips(log, allowed):
    r"""Each distinct skip, and whether it is allowed. pytest's skips have no prerequisite.

    >>> skips("test a ... SKIPPED tlc: a\nSKIPPED tlc: a\nSKIPPED [1] b.py:3: no polars\n", {"tlc"})
    [('SKIPPED [1] b.py:3: no polars', False), ('SKIPPED tlc: a', True)]
    """
    return [(it, it.split()[1].rstrip(":") in allowed) for it in sorted(set(re.findall(r"SKIPPED \S.*", log)))]


def main(command, *paths):
    *others, log = (Path(it).read_text(errors="replace") for it in paths)
    if command == "timeouts":
        print("\n".join(timeouts(log) or sys.exit("error: a failure is not a timeout, so nothing is retried")))
        return
    allowed = {line.split()[0] for line in others[0].splitlines() if line.strip() and line[0] != "#"}
    found, retries = skips(log, allowed), re.findall(r"^RETRIED .*", log, re.M)
    for line in [line + ("" if is_allowed else " [NOT ALLOWED]") for line, is_allowed in found] + retries:
        print(line)
    print(f"{len(found)} skipped, {len(retries)} retried")
    if not all(is_allowed for _, is_allowed in found):
        sys.exit(f"error: install what is missing, or add it to {paths[0]} with a reason")


if __name__ == "__main__":
    main(*sys.argv[1:])
