"""Short writes and reads of a snapshot file neither lose bytes nor send stale ones."""

from __future__ import annotations

import os
import socket
import tempfile

import pytest

from reknit.worker.state.snapshots import transfer


def test_short_write_is_continued(monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda file, data, offset: pwrite(file, data[:3], offset))
    ours, theirs = socket.socketpair()
    with ours, theirs, tempfile.TemporaryFile() as file:
        theirs.sendall(b"0123456789")
        transfer._receive_file(ours, file.fileno(), 10, memoryview(bytearray(8)))
        assert file.read() == b"0123456789"


def test_range_beyond_the_file_has_no_stale_bytes() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs, tempfile.TemporaryFile(buffering=0) as file:
        file.write(b"ab")
        transfer._send_range(ours, file.fileno(), 0, 5, memoryview(bytearray(b"stale")))
        assert theirs.recv(5, socket.MSG_WAITALL) == b"ab\0\0\0"
