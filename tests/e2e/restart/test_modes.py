"""How a script selects its mode at run time."""

from __future__ import annotations

import pytest

from support.agents import until
from support.launchers import Place

pytestmark = pytest.mark.timeout(300)
TIMEOUT = 180.0

RING_SCRIPT = """
import os, torch, reknit
from torch.utils.data import TensorDataset

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
data = TensorDataset(torch.randn(64, 4))
with reknit.join() as ring:
    assert "RANK" not in os.environ
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(data, micro_batch=4, slots=2, epochs=1, seed=0):
        for (x,) in step:
            step.backward(model(x).square().mean())
        optimizer.step()
    if ring.lead:
        open(os.environ["RESULT"], "w").write(repr(model.weight.tolist()))
"""


def test_calling_join_selects_ring_mode_and_gives_the_result_of_the_flag(place: Place) -> None:
    place.script("train.py", RING_SCRIPT)
    for result, flags in (("called", ()), ("flag", ("--ring",))):
        env = place.env | {"RESULT": result}
        run = place.call("run", "--job", result, "--nproc-per-node", "2", *flags, "train.py", env=env, within=TIMEOUT)
        assert sum("ring mode:" in line for line in run.err) == 1
        assert "restart mode" not in run.shown
        assert place.json("status", "--job", result)["mode"] == "ring"
    assert (place.folder / "called").read_text() == (place.folder / "flag").read_text()


def test_torch_is_preloaded_for_replacements_after_a_script_selects_ring_mode(place: Place) -> None:
    place.script("train.py", RING_SCRIPT.replace("epochs=1,", "steps=10**6,"))
    run = place.start("run", "--nproc-per-node", "2", "train.py")
    until(lambda: place.pids("has loaded what the script imports"), "preloading", TIMEOUT)
    assert "cannot be preloaded" not in run.shown


def test_source_text_does_not_select_a_mode(place: Place) -> None:
    place.script("train.py", "import os, reknit\nif 'RANK' not in os.environ:\n    reknit.join()")
    assert "restart mode:" in place.call("run", "train.py").shown


def test_workers_that_select_different_modes_fail_the_job(place: Place) -> None:
    place.script(
        "train.py", "import os, time, reknit\nif os.environ['RANK'] == '0':\n    reknit.join()\n    time.sleep(999)"
    )
    run = place.call("run", "--nproc-per-node", "2", "train.py", code=1, within=TIMEOUT)
    assert "must use the same mode" in run.shown


def test_joining_after_init_process_group_fails_without_a_restart(place: Place) -> None:
    place.script("train.py", "import reknit, torch.distributed as d\nd.init_process_group('gloo')\nreknit.join()")
    run = place.call("run", "train.py", code=1, within=TIMEOUT)
    assert "a job cannot use both modes" in run.err[-1]
    assert "restarted" not in run.shown


def test_joining_in_a_child_process_is_an_error(place: Place) -> None:
    """Each child would otherwise train a model of its own."""
    child = "import reknit; list(reknit.lease('x', [1]))"
    place.script("train.py", f"import subprocess, sys\nsys.exit(subprocess.call([sys.executable, '-c', {child!r}]))")
    run = place.call("run", "--max-restarts", "0", "train.py", code=1, within=TIMEOUT)
    assert "outside the main thread of the process" in run.shown


def test_ring_flag_fails_if_nothing_joins(place: Place) -> None:
    place.script("train.py", "print('no ring here')")
    run = place.call("run", "--ring", "train.py", code=1, within=TIMEOUT)
    assert "never joined the ring" in run.shown
    assert "restart mode runs any torchrun script" in run.shown
