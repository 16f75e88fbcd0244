"""Reads and writes a job's `StoredHistory`, whose messages and output are encrypted."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.formats import FIRST_FORMAT, refuse_newer
from reknit.events import IncidentsCarried
from reknit.job.status.messages import Messages, remove_messages, restore_messages
from reknit.job.status.stored import StoredHistory
from reknit.job.status.timeline import EarlierTimeline
from reknit.security.history_key import HistoryKey

from .carried_records import CarriedRecords
from .storage import write_record

FORMAT = 2


class _Numbered(msgspec.Struct):
    format: int = FIRST_FORMAT


class _File(_Numbered, kw_only=True):
    content: bytes  # The history without its messages.
    messages: bytes = b""


class _FirstFormat(msgspec.Struct):
    carried: IncidentsCarried
    report: dict[str, Any]


class Found(NamedTuple):
    """A history, and the term that has written it."""

    history: StoredHistory
    term: int
    is_locked: bool  # Whether it has messages that none of the reader's keys decrypts.


class HistoryFiles(CarriedRecords):
    """The files of one job. The first of `secrets`, which are the job's own, encrypts."""

    def __init__(self, checkpoint_dir: str, job: str, secrets: Sequence[str]) -> None:
        super().__init__(checkpoint_dir, job, "incidents")
        self._keys = [HistoryKey(secret) for secret in secrets]

    def latest(self, first_run: str = "", until_term: float = math.inf) -> Found | None:
        """Return the readable history with the highest term, of one training or of any."""
        for term, number in reversed(self.keys()):
            if term > until_term:
                continue
            try:
                with contextlib.suppress(WireError):  # A damaged file stays damaged.
                    found = self._read(term, number)
                    if first_run in ("", found.history.timeline.first_run):
                        return found
            except FileNotFoundError:
                if self.keys()[-1:] > [(term, number)]:  # A successor has replaced the file.
                    return self.latest(first_run, until_term)
        return None

    def store(self, term: int, history: StoredHistory) -> None:
        """Replace a term's file. Without a secret, the messages are left out."""
        public, messages = remove_messages(msgpack_codec.plain(history))
        content = msgpack_codec.deflate(msgpack_codec.pack(public))
        file = _File(format=FORMAT, content=content)
        if self._keys:
            data = msgpack_codec.deflate(msgpack_codec.pack(messages))
            file.messages = self._keys[0].encrypt(data, content)
        write_record(self._path((term, 0)), msgpack_codec.encode(file), overwrite=True)

    def _read(self, term: int, number: int) -> Found:
        path = self._path((term, number))
        data = path.read_bytes()
        refuse_newer(path, msgpack_codec.decode(data, _Numbered).format, FORMAT)
        file = msgpack_codec.decode(data, _File)
        if file.format == FIRST_FORMAT:
            return Found(_from_first_format(file.content), term, is_locked=False)

        fields = msgpack_codec.unpack(msgpack_codec.inflate(file.content))
        attempts = (key.decrypt(file.messages, file.content) for key in self._keys)
        if messages := next(filter(None, attempts), None):
            restore_messages(
                fields, msgpack_codec.decode(msgpack_codec.inflate(messages), Messages)
            )
        return Found(msgpack_codec.typed(fields, StoredHistory), term, is_locked=not messages)


def _from_first_format(content: bytes) -> StoredHistory:
    stored = msgpack_codec.decode(content, _FirstFormat)
    carried = stored.carried
    return StoredHistory(
        timeline=msgpack_codec.decode(msgpack_codec.inflate(carried.timeline), EarlierTimeline),
        report=stored.report,
        alerts=list(carried.alerts),
        missing_nodes=carried.missing_nodes,
    )
