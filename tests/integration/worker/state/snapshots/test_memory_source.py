"""Tests for reading a snapshot from a node that does not respond."""

from __future__ import annotations

import contextlib
import itertools
import socket

import numpy as np
import pytest

from harness.waiting import TIMEOUT
from reknit._utils.errors import CheckpointError
from reknit.config.child_process_env import Endpoint, RunContext
from reknit.network.links import peer_connection
from reknit.network.links.listener import Identity, Listener
from reknit.worker.state.snapshots import protocol, sources
from reknit.worker.state.snapshots.parts import Part, PartCopy


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reknit.network.links.listener.IDLE_TIMEOUT", 0.2)
    monkeypatch.setattr(sources, "_RETRY_PAUSES", (0.0,) * 4)
    monkeypatch.setattr(protocol, "_UNRESPONSIVE_PAUSE", 0.0)


def read(address: str, timeout: float) -> bytes:
    context = RunContext(
        endpoint=Endpoint(url=""),
        job="j",
        run="r",
        node="a",
        secret="s",
        unresponsive_timeout=timeout,
    )
    copy = PartCopy(
        part=Part(step=1, rank=0, world_size=1), name="f", node="b", address=address, last_step=1
    )
    with contextlib.closing(sources.MemorySource([copy], {}, context)) as source:
        data = np.empty(4, np.uint8)
        source.read_into(0, 0, data, 0)
        return bytes(data)


@pytest.mark.parametrize("ranks", [(), (0,), (1,)])
def test_missing_part_raises_checkpoint_error(ranks: tuple[int, ...]) -> None:
    """A resume falls back to an older state only after this type of error."""
    context = RunContext(endpoint=Endpoint(url=""), job="j", run="r", node="a", secret="s")
    parts = [Part(step=1, rank=rank, world_size=2) for rank in ranks]
    copies = [PartCopy(part=part, name="f", node="b", address="", last_step=1) for part in parts]
    with pytest.raises(CheckpointError, match="node a cannot read"):
        sources.MemorySource(copies, {}, context)


def test_read_outlasts_more_timeouts_than_it_has_retries() -> None:
    attempts = itertools.count()

    def serve(connection: socket.socket) -> None:
        connection.settimeout(TIMEOUT)
        peer_connection.receive(connection)
        if next(attempts) >= 5:
            connection.sendall(b"data")
        connection.recv(1)

    with contextlib.closing(Listener(Identity("j", "b", "s"))) as listener:
        listener.serve(protocol.PURPOSE, serve)
        assert read(listener.address, TIMEOUT) == b"data"


def test_read_does_not_wait_for_a_node_that_refuses_connections() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(CheckpointError):
            read(f"127.0.0.1:{closed.getsockname()[1]}", float("inf"))
