"""When the setup of a rank without collectives ends."""

import socket
import sys
import time

import pytest

from reknit.worker.process.agent_channel import Start
from reknit.worker.restart import progress_reporter


@pytest.mark.parametrize(
    ("activity", "ranks", "expected"),
    [("import", "2", True), ("connect", "2", True), ("connect", "1", False), ("work", "2", False)],
)
def test_long_setup_ends_only_if_the_rank_may_be_training_alone(
    monkeypatch: pytest.MonkeyPatch, activity: str, ranks: str, expected: bool
) -> None:
    monkeypatch.setattr(progress_reporter, "_is_initializing", lambda _: activity == "connect")
    agent, rank = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with agent, rank:
        reporter = progress_reporter.ProgressReporter(rank, Start({"WORLD_SIZE": ranks}, 0, (), 30))
        for seconds in range(0, 200, 40):
            if activity == "import":
                monkeypatch.setitem(sys.modules, f"module_{seconds}", sys)
            reporter._sample(time.monotonic() + seconds)
            reporter._report(time.monotonic() + seconds)
    assert reporter._is_in_setup == expected
