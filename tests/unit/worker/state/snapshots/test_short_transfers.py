"""Short writes and reads of a snapshot file neither lose bytes nor send stale ones."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from reknit.worker.state.snapshots import protocol


@pytest.fixture
def connection() -> Iterator[socket.socket]:
    files: dict[str, int] = {}
    ours, theirs = socket.socketpair()
    with theirs, ThreadPoolExecutor(1) as agent, ours:
        agent.submit(protocol.serve, theirs, files.__setitem__, files.pop, bytes, dict)
        yield ours


def read(connection: socket.socket, offset: int, size: int) -> bytearray:
    data = bytearray(size)
    protocol.get(connection, "file", offset, memoryview(data))
    return data


def test_short_write_is_continued(
    connection: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda file, data, offset: pwrite(file, data[:3], offset))
    protocol.put(connection, "file", [b"0123456789"])
    assert read(connection, 0, 10) == b"0123456789"


def test_range_beyond_the_file_has_no_stale_bytes(connection: socket.socket) -> None:
    protocol.put(connection, "file", [b"stale"])
    assert read(connection, 3, 5) == b"le" + bytes(3)
