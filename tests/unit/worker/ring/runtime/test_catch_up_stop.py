"""Tests for stopping a catch-up client."""

from unittest.mock import MagicMock

from reknit.worker.ring.runtime.joining.catch_up_client import CatchUpClient
from reknit.worker.ring.runtime.joining.state_transfer import StateFetcher
from support.ring.exchange import exchange


def test_stop_ends_a_fetch_that_starts_while_the_client_thread_exits() -> None:
    fetcher = StateFetcher(exchange("w", slots=4))
    client = MagicMock(_fetcher=fetcher)
    client._thread.join = lambda: fetcher.fetch(0)

    CatchUpClient.stop(client)

    assert fetcher._thread is None
