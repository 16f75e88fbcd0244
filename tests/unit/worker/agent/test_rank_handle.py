"""The resources that the agent holds for a rank."""

import os
import socket

from reknit.worker.agent.rank_handle import RankProcess


def test_second_attach_closes_the_first_step_counter() -> None:
    reader, writer = os.pipe2(os.O_NONBLOCK)
    with socket.socket() as connection:
        process = RankProcess(connection, connection, incarnation=1)
        process.attach(writer)
        process.attach(reader)
    assert os.read(reader, 1) == b""
    os.close(reader)
