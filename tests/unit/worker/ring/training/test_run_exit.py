"""Tests for a worker whose run ends while its script is inside a step."""

from unittest.mock import Mock

import pytest

from reknit.worker.process.failure import Left
from reknit.worker.ring.training.run_exit import RunExit


@pytest.mark.parametrize(
    ("ended_by", "detail"),
    [
        ({"b", "a"}, "because the script left its training loop on a, b"),
        (set(), "before this worker completed its current step"),
    ],
)
def test_notice_reports_break_only_when_peer_left_loop(ended_by: set[str], detail: str) -> None:
    state = Mock(
        ended_by=ended_by, total=5, stopping=False, run_interrupted=False, must_resume=False
    )
    replica = Mock()
    replica.digests.final_digest.return_value = 0

    error = RunExit(Mock(state=state), Mock(), replica).finish_with_peers()

    assert isinstance(error, Left)
    assert error.reason.startswith(f"the run ended after step 4, {detail}. ")
