"""`--ring` selects the mode, and a script that needs the other mode fails."""

from __future__ import annotations

from harness.events import job_events
from harness.sandbox import WITHOUT_TORCH, Sandbox


def test_ring_api_fails_without_restart_when_ring_flag_is_missing(sandbox: Sandbox) -> None:
    sandbox.script("train.py", "import reknit\nreknit.join()")
    run = sandbox.call("run", "--max-restarts=3", "--job", "j", "train.py", "--lr", "1", code=1)
    assert "reknit run --ring [FLAGS] train.py --lr 1" in run.shown
    (failure,) = job_events(sandbox, "j").of("worker.failed")
    assert failure["fatal"]


def test_ring_api_fails_in_child_process(sandbox: Sandbox) -> None:
    """Each child would otherwise train a model of its own."""
    child = "import reknit; list(reknit.lease('x', [1]))"
    sandbox.script(
        "train.py",
        f"import subprocess, sys\nsys.exit(subprocess.call([sys.executable, '-c', {child!r}]))",
    )
    run = sandbox.call("run", "--max-restarts", "0", "train.py", code=1)
    assert "reknit run --ring" in run.shown


def test_ring_flag_fails_when_script_does_not_join(sandbox: Sandbox) -> None:
    sandbox.script("train.py", "print('no ring here')")
    run = sandbox.call(
        "run", "--job", "j", "--ring", "train.py", code=1, env=sandbox.env | WITHOUT_TORCH
    )
    assert job_events(sandbox, "j").of("worker.failed", error_type="UsageError")
    assert "--ring" in run.shown
