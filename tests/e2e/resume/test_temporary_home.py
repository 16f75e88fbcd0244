"""A job does not save to a default directory that will vanish with its container."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.sandbox import WITHOUT_OPTIMIZER, Sandbox
from harness.state_directory import is_volatile

SCRIPT = "import reknit\nfor _ in reknit.State(step=0).loop(range(2)): pass"
RING_SCRIPT = "import reknit\nreknit.join(reknit.State(step=0))"
WARNING = "will not outlive this container"


@pytest.fixture
def in_memory(sandbox: Sandbox) -> Iterator[dict[str, str]]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as home:
        yield WITHOUT_OPTIMIZER | {"REKNIT_HOME": home}
        sandbox.clean()


@pytest.mark.parametrize("script", [SCRIPT, RING_SCRIPT], ids=["restart", "ring"])
def test_state_is_refused_in_a_volatile_default(
    sandbox: Sandbox, in_memory: dict[str, str], script: str
) -> None:
    sandbox.script("train.py", script)
    flags = ["--ring"] if script == RING_SCRIPT else []
    job = sandbox.call("run", *flags, "train.py", variables=in_memory, tag="node", code=1)
    assert WARNING in job.shown
    assert "--no-checkpoints" in job.shown


@pytest.mark.parametrize(
    ("script", "flags"),
    [(SCRIPT, ["--checkpoint-dir=saved"]), (SCRIPT, ["--no-checkpoints"]), ("pass", [])],
    ids=["chosen", "off", "without-state"],
)
def test_job_runs_if_it_does_not_save_to_the_default(
    sandbox: Sandbox, in_memory: dict[str, str], script: str, flags: list[str]
) -> None:
    sandbox.script("train.py", script)
    job = sandbox.call("run", "--job=j", *flags, "train.py", variables=in_memory, tag="node")
    assert WARNING not in job.shown
    assert "starting a new run; reknit has no checkpoint of this job in /" in job.shown
    assert not list(Path(in_memory["REKNIT_HOME"]).rglob("step-*"))


def test_state_directory_may_be_temporary_on_purpose(
    sandbox: Sandbox, in_memory: dict[str, str]
) -> None:
    sandbox.script("train.py", SCRIPT)
    variables = in_memory | {"TMPDIR": in_memory["REKNIT_HOME"]}
    job = sandbox.call("run", "train.py", variables=variables, tag="node")
    assert job.shown.count(WARNING) == 1
    assert "latest checkpoint at step 2" in job.shown


def test_named_job_resumes_from_the_working_directory_in_a_new_container(
    sandbox: Sandbox, in_memory: dict[str, str]
) -> None:
    if is_volatile(sandbox.directory):
        pytest.skip("the working directory of the tests is volatile too")
    for steps, flags in (2, []), (3, ["--resume=latest"]):
        home = {"REKNIT_HOME": f"{in_memory['REKNIT_HOME']}/{steps}"}
        source = SCRIPT.replace("range(2)): pass", f"range({steps})): print('AT', _)")
        sandbox.script("train.py", source)
        job = sandbox.call(
            "run", "--job=j", *flags, "train.py", variables=in_memory | home, tag="node"
        )
        assert WARNING not in job.shown
    assert job.out == ["AT 2"]
    assert list((sandbox.directory / "reknit-checkpoints").rglob("step-*"))
