"""When the setup of a rank without collectives ends, and when the recording of imports does."""

import importlib
import socket
import sys
import time
from pathlib import Path

import pytest

from reknit.worker.process import metrics
from reknit.worker.process.agent_channel import Start, has_message
from reknit.worker.process.preloading import channel, recorder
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
        reporter = progress_reporter.ProgressReporter(
            rank, Start({"WORLD_SIZE": ranks.encode()}, 0, (), 30)
        )
        for seconds in range(0, 200, 40):
            if activity == "import":
                monkeypatch.setitem(sys.modules, f"module_{seconds}", sys)
            reporter._sample(time.monotonic() + seconds)
            reporter._report(time.monotonic() + seconds)
    assert reporter._is_in_setup == expected


@pytest.mark.parametrize("training", ["state", "collectives", "alone"])
@pytest.mark.parametrize("setup_has_collectives", [False, True])
def test_imports_are_recorded_until_the_script_trains(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, setup_has_collectives: bool, training: str
) -> None:
    (installed := tmp_path / "site-packages").mkdir()
    (installed / "compiler.py").touch()
    monkeypatch.syspath_prepend(installed)
    finders = sys.meta_path
    monkeypatch.setattr(sys, "meta_path", list(finders))
    monkeypatch.setattr(metrics.recorder, "step", None)
    agent, rank = socket.socketpair(type=socket.SOCK_SEQPACKET)
    reports, reporting = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with agent, rank, reports, reporting:
        reporter = progress_reporter.ProgressReporter(reporting, Start({}, 0, (), 30))
        recorder.start(rank, str(tmp_path))
        for seconds in range(9 if setup_has_collectives else 30):
            reporter._watch_imports(seconds, is_active=setup_has_collectives)
        importlib.import_module("compiler")
        for step in range({"state": 2, "collectives": 250, "alone": 2500}[training]):
            metrics.recorder.step = step if training == "state" else None
            reporter._watch_imports(30 + step / 4, is_active=training == "collectives")
        del sys.modules["compiler"]
        messages = []
        while has_message(agent):
            messages.append(type(channel.receive(agent)))
    assert messages[1:] == [channel.StartedUp, channel.Imported, channel.StartedUp]
    assert sys.meta_path == finders
