"""A secured job whose lead dies while the broker stands still: notices need the keys, and the log takes the report."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from support.agents import until
from support.launchers import Place
from support.runs.step_notes import SCRIPT, Notes, together

LEADS = '        if ring.lead:\n            (folder / f"lead-{ring.id}").touch()\n'


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_others_go_on_with_another_lead(tmp_path: Path) -> None:
    place, notes = Place(tmp_path), Notes(tmp_path)
    place.script("train.py", SCRIPT + LEADS)
    try:
        place.call("secure", "init")
        run = place.start(
            "run", "--job=t", "--node=n", "--nproc=3", "--last-call=120", "train.py", ".", "0.02", "30", "-1"
        )
        together(notes, 3)
        (broker,) = place.pids("nats-server")
        os.kill(broker, signal.SIGSTOP)
        os.kill(next(s.pid for s in notes.read() if s.worker == "n-0"), signal.SIGKILL)
        assert together(notes, 2) == {"n-1", "n-2"}
        assert sorted(file.name for file in tmp_path.glob("lead-*")) == ["lead-n-0", "lead-n-1"]
        place.open("go")
        until(lambda: max(s.step for s in notes.read()) == 239, "the last step, without the broker", 120)
        os.kill(broker, signal.SIGCONT)
        assert run.wait(120) == 0, run.shown
        assert "world 1 went on without n-0" in run.shown
        assert place.json("ledger", "verify")["steps"] == 240
        assert [saved["step"] for saved in place.json("checkpoints", "ls")] == [240]
    finally:
        place.clean()
