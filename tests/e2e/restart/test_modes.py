"""How a script selects its mode at run time."""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from support.agents import until
from support.job_events import JobEvents
from support.launchers import WITHOUT_TORCH, Sandbox
from support.restart_jobs import preloading_forkservers
from support.timeouts import TIMEOUT

RING_SCRIPT = """
import os, time, torch, reknit
from torch.utils.data import TensorDataset

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
data = TensorDataset(torch.randn(64, 4))
with reknit.join() as ring:
    assert "RANK" not in os.environ
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(data, micro_batch=4, slots=2, steps=400, seed=0):
        for (x,) in step:
            if not os.path.exists("gate"):
                time.sleep(0.5)
            step.backward((model(x) - x[:, :1].sin()).square().mean())
        optimizer.step()
    if ring.is_main_process:
        open(os.environ["RESULT"], "w").write(repr(model.weight.tolist()))
"""


def has_preloaded_torch(sandbox: Sandbox) -> bool:
    with suppress(OSError):  # A forkserver exits if it must omit a package.
        return any("libtorch" in Path(f"/proc/{pid}/maps").read_text() for pid in preloading_forkservers(sandbox))
    return False


def test_join_selects_ring_mode_and_torch_is_preloaded_for_replacements(sandbox: Sandbox) -> None:
    sandbox.script("train.py", RING_SCRIPT)
    run = sandbox.start(
        "run", "--job", "j", "--nproc-per-node", "2", "train.py", env=sandbox.env | {"RESULT": "actual"}
    )
    until(lambda: has_preloaded_torch(sandbox), "preloading", TIMEOUT, 0.2)
    sandbox.open("gate")
    assert run.wait(TIMEOUT) == 0, run.shown
    assert sandbox.json("status", "--job", "j")["mode"] == "ring"
    env = sandbox.env | {"RESULT": "expected", "OMP_NUM_THREADS": "1"}
    subprocess.run([sys.executable, "train.py"], cwd=sandbox.directory, env=env, check=True)
    assert (sandbox.directory / "actual").read_text() == (sandbox.directory / "expected").read_text()


def test_source_text_does_not_select_mode(sandbox: Sandbox) -> None:
    sandbox.script("train.py", "import os, reknit\nif 'RANK' not in os.environ:\n    reknit.join()")
    sandbox.call("run", "--job", "j", "train.py")
    assert sandbox.json("status", "--job", "j")["mode"] == "restart"


def test_job_fails_when_workers_select_different_modes(sandbox: Sandbox) -> None:
    lease = "for _ in reknit.lease('x', [1]):\n        signal.pause()"
    sandbox.script("train.py", f"import os, signal, reknit\nif os.environ['RANK'] == '0':\n    {lease}")
    sandbox.call("run", "--job", "j", "--nproc-per-node", "2", "train.py", code=1)
    events = JobEvents(sandbox, "j")
    assert {event["mode"] for event in events.of("job.mode")} == {"restart", "ring"}
    assert events.of("job.finished", outcome="failed")


def test_join_fails_without_restart_when_process_group_exists(sandbox: Sandbox) -> None:
    sandbox.script("train.py", "import reknit, torch.distributed as d\nd.init_process_group('gloo')\nreknit.join()")
    run = sandbox.call("run", "--job", "j", "train.py", code=1)
    assert "init_process_group" in run.err[-1]
    (failure,) = JobEvents(sandbox, "j").of("worker.failed")
    assert failure["fatal"]
    assert "MixedModesError" in failure["traceback"]


def test_ring_api_fails_in_child_process(sandbox: Sandbox) -> None:
    """Each child would otherwise train a model of its own."""
    child = "import reknit; list(reknit.lease('x', [1]))"
    sandbox.script("train.py", f"import subprocess, sys\nsys.exit(subprocess.call([sys.executable, '-c', {child!r}]))")
    run = sandbox.call("run", "--max-restarts", "0", "train.py", code=1)
    assert "MixedModesError" in run.shown


def test_ring_flag_fails_when_script_does_not_join(sandbox: Sandbox) -> None:
    sandbox.script("train.py", "print('no ring here')")
    run = sandbox.call("run", "--job", "j", "--ring", "train.py", code=1, env=sandbox.env | WITHOUT_TORCH)
    assert JobEvents(sandbox, "j").of("worker.failed", error_type="UsageError")
    assert "--ring" in run.shown
