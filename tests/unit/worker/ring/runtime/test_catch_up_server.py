"""Tests for the preallocation of buffers while catch-up streams are open."""

import threading
from unittest.mock import Mock

import pytest

from reknit.worker.ring.runtime.joining.catch_up_server import CatchUpServer
from support.ring.exchange import exchange


def test_preallocation_can_restart_after_a_memory_error(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = exchange("w", slots=4)
    monkeypatch.setattr(driver.pool, "preallocate", Mock(side_effect=MemoryError))
    server = CatchUpServer(driver)
    server._streams.append(Mock())
    thread = threading.Thread(target=server._preallocate)
    server._preallocator = thread

    thread.start()
    thread.join()

    assert server._preallocator is None
