"""In a ring of two, a generated Trainer equals plain `python`, or is refused by name.

Set GENERATED_TRAINERS to the number of seeds for a long run.
"""

from __future__ import annotations

import json
import os
import re
import sys
from typing import Any

import numpy as np
import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT
from support.framework_jobs import preloading
from support.generated_trainers import Value, generate, printed_flags, script_with

pytestmark = pytest.mark.slow

VARIABLES = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"} | preloading("transformers.trainer")
# The main process dies after a step in which the counters have changed.
KILL = """\
        if state.global_step == 7 and state.is_world_process_zero and "KILLS" in os.environ:
            if not os.path.exists("killed"):
                open("killed", "w").close()
                os.kill(os.getpid(), 9)
"""


def result(shown: str) -> dict[str, Any]:
    match = re.search(r"RESULT (.*)", shown)
    assert match, shown
    return json.loads(match[1])


def compare(sandbox: Sandbox, source: str, values: list[Value], workers: int = 2) -> str:
    """Repeat one command with the flags that it prints, and return all its output."""
    script = sandbox.script("generated.py", source)
    flags: list[str] = []
    shown = ""
    for _ in range(len(values) + 2):
        launcher = reknit_run(workers, "--ring", "--attach", "--slots=4", "--job=j", *flags)
        job = sandbox.spawn([*launcher, script], variables=VARIABLES | {"KILLS": "1"})
        code = job.wait(3 * TIMEOUT)
        shown += job.shown
        if code == 0:
            break
        refusal = re.search(r"does not support this Trainer: (.*)", job.shown)
        assert refusal, job.shown
        named = [value for index, value in enumerate(values) if f"v{index}" in refusal[1]]
        assert named, job.shown
        if any(value.breaks_assertion for value in named):
            return shown
        flags += [f"--merge={flag}" for flag in printed_flags(job.shown)]

    reference = sandbox.spawn([sys.executable, script], variables=VARIABLES)
    assert reference.wait(3 * TIMEOUT) == 0, reference.shown
    found, expected = result(shown), result(reference.shown)
    assert found["weights"] == expected["weights"], shown
    np.testing.assert_allclose(found["history"], expected["history"], 1e-5)
    return shown


@pytest.mark.parametrize("seed", range(100, 100 + int(os.environ.get("GENERATED_TRAINERS", "2"))))
def test_trainer_equals_python_with_the_printed_flags(sandbox: Sandbox, seed: int) -> None:
    compare(sandbox, *generate(seed))


@pytest.mark.parametrize("workers", [1, 2])
def test_counters_that_the_loss_reads_survive_a_refusal_and_a_kill(
    sandbox: Sandbox, workers: int
) -> None:
    places = "trainer", "global", "slots of the trainer", "closure"
    values = [Value("counter", place, "compute_loss", 3, True) for place in places]
    source = script_with(values).replace("import sys\n", "import os\nimport sys\n")
    source = source.replace("\n\ntorch.manual_seed", f"{KILL}\n\ntorch.manual_seed")

    shown = compare(sandbox, source, values, workers)

    assert (sandbox.directory / "killed").exists()
    assert shown.count("=count") >= len(values), shown
    assert re.search(r"resum.* step [1-3]\b", shown), shown
