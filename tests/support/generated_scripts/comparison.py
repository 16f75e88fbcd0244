"""Runs a generated script under reknit with an interruption, and its variant without `State` under
torchrun.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Sequence
from pathlib import Path

import jinja2

from harness.job import torchrun
from harness.sandbox import SCRIPT_MODULES, Command, Sandbox, with_preloaded
from support.gpu_jobs import GPU_VARIABLES
from support.launcher_comparison import Outcome, forking_torchrun, run_in_sequence
from support.saved_files import saved_files

from . import cases
from .cases import Case

_TEMPLATE = jinja2.Template(
    (Path(__file__).parent / "train.py.jinja").read_text(),
    trim_blocks=True,
    lstrip_blocks=True,
    keep_trailing_newline=True,
    undefined=jinja2.StrictUndefined,
)


def script_text(case: Case, *, with_state: bool) -> str:
    """Return the case's script.

    Without `State`, it neither imports reknit nor interrupts itself.
    """
    return _TEMPLATE.render(
        vars(cases), case=case, with_state=with_state, script_modules=SCRIPT_MODULES
    )


def run_references(directory: Path, selected: Sequence[Case]) -> dict[str, Outcome]:
    """Run the scripts without `State` in one torchrun job for each world size, and return the
    outcomes by name.
    """
    for case in selected:
        (directory / f"{case.name}.py").write_text(script_text(case, with_state=False))
    outcomes: dict[str, Outcome] = {}
    uses_cuda = any(case.device == "cuda" for case in selected)
    launcher = torchrun if uses_cuda else forking_torchrun
    for ranks in {case.ranks for case in selected}:
        scripts = {case.name: GPU_VARIABLES for case in selected if case.ranks == ranks}
        outcomes |= run_in_sequence(directory, launcher(ranks), scripts, source=directory)
    return outcomes


def assert_resumes_exactly(sandbox: Sandbox, case: Case, reference: Outcome) -> None:
    script = sandbox.script("train.py", script_text(case, with_state=True))
    job = _start(sandbox, case, script)
    if case.interruption == "stop":
        job.until("Send SIGTERM to the launcher")
        job.signal(signal.SIGTERM)
        assert job.wait() == 128 + signal.SIGTERM, job.shown
        job = _start(sandbox, case, script, REKNIT_HOME=str(sandbox.home / "another machine"))
    code = job.wait()
    shown = "\n".join([str(script), *(command.shown for command in sandbox.commands)])

    assert code == 0, shown
    assert (sandbox.directory / "interrupted").exists(), shown
    expected = saved_files(reference.out)
    assert len(expected) == case.ranks
    assert saved_files(sandbox.directory / "out") == expected, shown
    assert "differs" not in shown, shown

    steps = [int(step) for step in (sandbox.directory / "steps-1").read_text().split()]
    # A restart from memory repeats the last step, because the code after the loop may use its
    # variables.
    if case.is_graceful and case.moment != "last_step":
        assert sorted(set(steps)) == list(range(1, case.last_step + 1)), shown
        # A stop of the job runs one step after its save, which the resume compares.
        assert len(steps) <= case.last_step + (case.interruption == "stop"), (
            f"a graceful stop must not repeat saved steps\n{shown}"
        )
    if not case.is_graceful and case.moment == "first_step":
        assert steps == [1, *range(1, case.last_step + 1)], shown
    elif case.is_graceful or not case.may_precede_first_snapshot:
        assert "resuming after step" in shown, shown
        assert steps.count(1) == 1, f"training started again\n{shown}"
    sandbox.assert_no_processes()


def _start(sandbox: Sandbox, case: Case, script: Path, **variables: str) -> Command:
    flags = (
        "--standalone",
        f"--nproc-per-node={case.ranks}",
        "--job=generated",
        "--checkpoint-dir=checkpoints",
    )
    if case.interruption == "stop" and not case.saves_before_stopping:
        flags += ("--checkpoint-every-steps=4",)
    # Otherwise each rank of each attempt imports these large packages itself.
    imported = re.findall(r"^from (torch[\w.]+) import", script.read_text(), re.MULTILINE)
    env = (
        sandbox.env
        | GPU_VARIABLES
        | with_preloaded(after=imported)
        | {"OMP_NUM_THREADS": "1"}
        | variables
    )
    return sandbox.start("run", *flags, str(script), env=env)
