"""Stops one worker in the middle of a task, so that test_heavy.py can kill it.

Python imports this module at startup in every process that has this folder on its PYTHONPATH.
"""

import os
import signal

from skeindb.core import bulk, streams


def trapped(kind, steps):
    armed = os.path.join(os.environ["SKEIN_TRAPS"], kind)

    def wrapper(*arguments):
        result = yield from steps(*arguments)
        if kind == "read" and not result:
            return result
        try:
            # Only one process can win the rename.
            os.rename(armed, f"{armed}.{os.getpid()}")
        except FileNotFoundError:
            return result
        os.kill(os.getpid(), signal.SIGSTOP)
        return result

    return wrapper


bulk.write = trapped("write", bulk.write)
streams.Slice.read = trapped("read", streams.Slice.read)
