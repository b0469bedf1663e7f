"""The end of a streamed scan, as it arrives through a proxy."""

from types import SimpleNamespace

import pytest

from skeindb.core.peers import Fault
from skeindb.core.streams import TERMINATED_LINES, Lines


def at_once(value):
    return value
    yield


def read_all(*pieces):
    head = SimpleNamespace(status=200, headers={"content-type": TERMINATED_LINES})
    unread = iter(pieces)
    reader = SimpleNamespace(
        head=lambda _: at_once(head), some=lambda _: at_once(next(unread, b""))
    )
    peers = SimpleNamespace(
        name="", finish=lambda *_: None, failed=lambda _, why, sent: Fault(str(why), sent)
    )
    lines, text = Lines(peers, "peer", reader), b""
    for _ in range(len(pieces) + 1):
        with pytest.raises(StopIteration) as step:
            next(lines.read(1))
        if not step.value.value:
            break
        text += step.value.value
    return text


@pytest.mark.parametrize("pieces", [(b"1\n2\n\n",), (b"1\n2\n", b"\n"), (b"1\n2", b"\n\n")])
def test_the_blank_line_is_not_a_row(pieces):
    assert read_all(*pieces) == b"1\n2\n"


def test_a_stream_without_its_blank_line_is_incomplete():
    with pytest.raises(Fault, match="before its last row"):
        read_all(b"1\n2\n")
