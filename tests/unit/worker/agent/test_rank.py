"""The resources that the agent holds for a rank."""

import os
import socket
from unittest import mock

import pytest

from reknit.worker.agent.decision.inputs import Exited
from reknit.worker.agent.rank import Rank


def test_second_attach_closes_the_first_step_counter() -> None:
    reader, writer = os.pipe2(os.O_NONBLOCK)
    with socket.socket() as connection:
        rank = Rank(mock.sentinel.process, connection, 1, is_training_unfinished=False)
        rank.set_counter(writer)
        rank.set_counter(reader)
    assert os.read(reader, 1) == b""
    os.close(reader)


@pytest.mark.parametrize(("reported_at", "expected"), [(299, True), (2, False)])
def test_setup_lasts_only_while_the_rank_reports(reported_at: float, expected: bool) -> None:
    with socket.socket() as connection:
        rank = Rank(mock.sentinel.process, connection, 1, False, started_at=1, is_in_setup=True)
    rank.reported_at = reported_at
    exited = rank.describe_exit(Exited(worker="a-0", pid=2, code=1), now=300)
    assert exited.before_first_collective == expected
