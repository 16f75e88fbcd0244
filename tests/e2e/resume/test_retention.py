"""A resume does not delete the checkpoints that the resumed run has kept."""

from __future__ import annotations

import shutil

from harness.sandbox import WITHOUT_OPTIMIZER, Sandbox

SCRIPT = "import reknit, sys\nfor _ in reknit.State(step=0).loop(range(int(sys.argv[1]))): pass"


def test_resume_inherits_the_retention_unless_it_is_given(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT)

    def train(steps: int, *flags: str) -> str:
        command = "run", "--job=j", "--checkpoint-dir=saved", "--checkpoint-every-steps=2", *flags
        return sandbox.call(*command, "train.py", str(steps), variables=WITHOUT_OPTIMIZER).shown

    def saved() -> set[str]:
        return {path.name for path in sandbox.directory.glob("saved/j/step-*")}

    train(11, "--keep=100", "--keep-every=1h")
    first = saved()
    assert len(first) > 3
    shutil.rmtree(sandbox.home)  # As on a new machine.
    assert "inheriting --keep 100; inheriting --keep-every 3600s" in train(15, "--resume=latest")
    assert saved() > first
    assert "inheriting" not in train(19, "--resume=latest", "--keep=3", "--keep-every=0")
    assert len(saved()) < len(first)
