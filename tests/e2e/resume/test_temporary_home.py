"""A job reports if its checkpoints will vanish with a container, or have vanished."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator

import pytest

from harness.sandbox import WITHOUT_OPTIMIZER, Sandbox

SCRIPT = "import reknit\nfor _ in reknit.State(step=0).loop(range(2)): pass"
WARNING = "will not outlive this container"


@pytest.fixture
def in_memory(sandbox: Sandbox) -> Iterator[dict[str, str]]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as home:
        yield WITHOUT_OPTIMIZER | {"REKNIT_HOME": home}
        sandbox.clean()


@pytest.mark.parametrize(
    ("script", "flags", "warns"),
    [(SCRIPT, [], True), (SCRIPT, ["--checkpoint-dir=saved"], False), ("pass", [], False)],
    ids=["default", "chosen", "without-state"],
)
def test_job_warns_only_if_it_would_save_to_a_temporary_default(
    sandbox: Sandbox, in_memory: dict[str, str], script: str, flags: list[str], warns: bool
) -> None:
    sandbox.script("train.py", script)
    job = sandbox.call("run", "--job=j", *flags, "train.py", variables=in_memory, tag="node")
    assert job.shown.count(WARNING) == warns
    assert "starting a new run; reknit has no checkpoint of this job in /" in job.shown
