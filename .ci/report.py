#!/usr/bin/env python3
"""Prints the skips and retries in the output of tests, and fails for a skip that is not allowed.

Usage: report.py ALLOWED LOG. crates/testing/testkit writes the markers.
"""

import re
import sys
from pathlib import Path


def skips(log, allowed):
    r"""Each distinct skip, and whether it is allowed. pytest's skips have no prerequisite.

    >>> skips("test a ... SKIPPED tlc: a\nSKIPPED tlc: a\nSKIPPED [1] b.py:3: no polars\n", {"tlc"})
    [('SKIPPED [1] b.py:3: no polars', False), ('SKIPPED tlc: a', True)]
    """
    return [(it, it.split()[1].rstrip(":") in allowed) for it in sorted(set(re.findall(r"SKIPPED \S.*", log)))]


def main(allowed_path, log_path):
    log, lines = Path(log_path).read_text(errors="replace"), Path(allowed_path).read_text().splitlines()
    allowed = {line.split()[0] for line in lines if line.strip() and line[0] != "#"}
    found, retries = skips(log, allowed), re.findall(r"^RETRIED .*", log, re.M)
    for line in [line + ("" if is_allowed else " [NOT ALLOWED]") for line, is_allowed in found] + retries:
        print(line)
    print(f"{len(found)} skipped, {len(retries)} retried")
    if not all(is_allowed for _, is_allowed in found):
        sys.exit(f"error: install what is missing, or add it to {allowed_path} with a reason")


if __name__ == "__main__":
    main(*sys.argv[1:])
