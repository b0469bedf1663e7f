"""Client for Skein, a distributed transactional key-value database.

`skeindb.connect` returns a blocking client. `skeindb.aio.connect` returns one for asyncio.
"""

from .core.batch import Batch
from .core.values import Blob, Change, Changes, Key, Large, Latest, Row, Version, Written
from .errors import (
    Aborted,
    ChangeRefused,
    Collision,
    Contention,
    Decode,
    Error,
    HistoryGone,
    Invalid,
    OutcomeUnknown,
    Refused,
    Stale,
    Unavailable,
    Unusable,
    WrongCell,
)
from .sync import Client, Download, Part, Scan, Table, Transaction, Watch, connect

__all__ = [
    "Aborted",
    "Batch",
    "Blob",
    "Change",
    "ChangeRefused",
    "Changes",
    "Client",
    "Collision",
    "Contention",
    "Decode",
    "Download",
    "Error",
    "HistoryGone",
    "Invalid",
    "Key",
    "Large",
    "Latest",
    "OutcomeUnknown",
    "Part",
    "Refused",
    "Row",
    "Scan",
    "Stale",
    "Table",
    "Transaction",
    "Unavailable",
    "Unusable",
    "Version",
    "Watch",
    "Written",
    "WrongCell",
    "connect",
]
