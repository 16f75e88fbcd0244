"""Tests for the server of peer connections."""

from unittest import mock

import pytest

from reknit.network.links.peer_connection import SideServer


def test_server_closes_after_a_thread_has_failed_to_start() -> None:
    server = SideServer("test", print)
    listener = mock.Mock()
    listener.take_any.return_value = mock.sentinel.hello, mock.Mock()
    with (
        mock.patch("threading.Thread.start", side_effect=RuntimeError("can't start new thread")),
        pytest.raises(RuntimeError, match="new thread"),
    ):
        server.arrived(listener)
    server.close()
