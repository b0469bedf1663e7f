"""The end of a streamed scan, as it arrives through a proxy."""

from types import SimpleNamespace

import pytest

from skeindb import Unusable
from skeindb.core import pages
from skeindb.core.http import HttpResponse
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
        check_affinity=lambda *_: None,
        name="",
        finish=lambda *_: None,
        failed=lambda _, why, sent: Fault(str(why), sent),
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


@pytest.mark.parametrize("body", [b"", b"{}", b"{}\n", b"\n", b"{}\n\n"])
def test_a_page_needs_its_blank_line_too(monkeypatch, body):
    def run(*_):
        yield from ()
        return HttpResponse(200, {"content-type": TERMINATED_LINES}, body)

    monkeypatch.setattr(pages.requests, "run", run)
    is_complete = body in (b"\n", b"{}\n\n")
    with pytest.raises(StopIteration if is_complete else Unusable) as end:
        next(pages.page(None, "/table/t?scan", 5, None, None, 0))
    assert not is_complete or end.value.value.body == body[:-1]
