"""The resources that the agent holds for a rank."""

import os
import socket
from unittest import mock

from reknit.worker.agent.rank import Rank


def test_second_attach_closes_the_first_step_counter() -> None:
    reader, writer = os.pipe2(os.O_NONBLOCK)
    with socket.socket() as connection:
        rank = Rank(mock.sentinel.process, connection, 1, is_training_unfinished=False)
        rank.set_counter(writer)
        rank.set_counter(reader)
    assert os.read(reader, 1) == b""
    os.close(reader)
