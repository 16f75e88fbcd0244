"""The table of docs/how-to/run-again.md, for each kind of input, on one node and on late nodes."""

from __future__ import annotations

import pytest

from harness.checkpoints import delete_input_records
from harness.sandbox import Sandbox
from support.runs.experiment import CODE, EDITS, OTHER, Experiment, steps_of

modes = pytest.mark.parametrize("mode", ["restart", "ring"])
nodes = pytest.mark.parametrize("may_be_late", [False, True], ids=["one node", "late nodes"])


def refusal_code(kind: str) -> int:
    """The launcher refuses a command, whereas the workers fail a run."""
    return 1 if kind in ("weights", "data") else 2


@modes
def test_running_job_admits_only_the_same_inputs(sandbox: Sandbox, mode: str) -> None:
    job = Experiment(sandbox, mode, may_be_late=True)
    first = job.train(cwd=job.copy())
    # DDP replaces the weights of a further rank before reknit sees them.
    for kind in EDITS if mode == "ring" else (*CODE, "arguments", "file", "data"):
        with job.edited(kind) as words:
            refused = job.run(code=refusal_code(kind))
        assert (
            "data or labels differ" if (mode, kind) == ("ring", "data") else words
        ) in refused.shown
    job.reformat()
    second = job.train()
    assert steps_of(second)[0] > 0
    assert first.is_running


@modes
def test_running_job_on_one_node_refuses_a_second_command(sandbox: Sandbox, mode: str) -> None:
    job = Experiment(sandbox, mode, may_be_late=False)
    first = job.train()
    for kind in ("script", "file", "arguments"):
        with job.edited(kind):
            assert "already running" in job.run(code=2).shown
    assert first.is_running


def test_restart_loads_edited_code_which_a_new_node_then_needs(sandbox: Sandbox) -> None:
    job = Experiment(sandbox, "restart", may_be_late=True)
    first = job.train()
    job.edit("module")
    assert "reknit restart" in job.run(code=2).shown
    variables = {"REKNIT_HOME": f"{sandbox.home}-n1"}
    sandbox.call("restart", "--job", "demo", variables=variables)
    first.until("the code in helper.py has changed")
    first.until("resume ")
    assert steps_of(job.train())[0] > 0


@modes
@nodes
def test_unfinished_run_resumes_unless_more_than_code_differs(sandbox, mode, may_be_late) -> None:
    job = Experiment(sandbox, mode, may_be_late=may_be_late)
    reached = steps_of(job.train_and_stop())[-2]
    for kind in ("file", "weights", "data", "arguments"):
        with job.edited(kind) as words:
            refused = job.run(code=refusal_code(kind))
        assert words in refused.shown
        assert "--resume never" in refused.shown
        assert not steps_of(refused)

    job.reformat()
    resumed = job.train_and_stop()
    assert steps_of(resumed)[0] >= reached
    assert "edited code" not in resumed.shown
    assert "has changed" not in resumed.shown
    for kind in CODE:
        name = job.edit(kind)
        resumed = job.train_and_stop()
        assert steps_of(resumed)[0] > reached
        assert f"with the edited code in {name}" in resumed.shown


@modes
def test_offered_options_continue_an_unfinished_run(sandbox: Sandbox, mode: str) -> None:
    job = Experiment(sandbox, mode, may_be_late=False)
    job.train_and_stop()
    for kind, flags in ("file", ["--resume", "latest"]), ("data", ["--allow-dataset-change"]):
        job.edit(kind)
        assert steps_of(job.train_and_stop(*flags))[0] > 0
        assert steps_of(job.train_and_stop())[0] > 0, "the new input must now be the recorded one"
    words = job.edit("weights")
    assert words in job.run("--resume", "latest", code=1).shown
    kept = job.train_and_stop("--on-resume-mismatch", "alert")
    assert f"the saved weights replace {words}" in kept.shown
    assert steps_of(job.train_and_stop("--resume", "never"))[0] == 0


def test_interrupted_ring_resumes_with_edited_code(sandbox: Sandbox) -> None:
    """The run keeps its event log, in which the earlier workers have the previous code."""
    job = Experiment(sandbox, "ring", may_be_late=False)
    job.train_and_stop()
    job.edit("script")
    assert steps_of(job.train_and_stop())[0] > 0


def test_run_that_has_left_its_loop_resumes_only_with_the_same_inputs(sandbox: Sandbox) -> None:
    job = Experiment(sandbox, "restart", may_be_late=False)
    job.flags += ["--checkpoint-every-steps", "4"]
    job.variables |= {"EPOCHS": "9", "BREAK_AFTER": "2"}
    job.run()
    for kind in EDITS:
        job.edit(kind)
        assert steps_of(job.run()) == list(range(16)), kind
    job.variables["BREAK_AFTER"] = "3"
    assert steps_of(job.run())[0] > 0


@modes
def test_completed_run_on_one_node_trains_again(sandbox: Sandbox, mode: str) -> None:
    job = Experiment(sandbox, mode, may_be_late=False)
    for kind in (None, None, *EDITS):
        if kind:
            job.edit(kind)
        assert steps_of(job.run()) == list(range(16)), kind


@pytest.mark.parametrize("case", ["restart", "ring", "break"])
def test_late_node_never_overwrites_a_result(sandbox: Sandbox, case: str) -> None:
    """The script's setup deletes its output and appends to its log."""
    job = Experiment(sandbox, "ring" if case == "ring" else "restart", may_be_late=True)
    job.variables |= {"CLEANS": "1", "BREAK_AFTER": "1" if case == "break" else "0"}
    job.run()
    files = [sandbox.directory / name for name in ("out/result", "train.log")]
    contents = [file.read_text() for file in files]
    for kind in (*CODE, *OTHER):
        with job.edited(kind) as words:
            refused = job.run(code=2)
        assert words in refused.shown
        assert "--run-id" in refused.shown
    job.variables["EPOCHS"] = "3"
    assert "limit.steps" in job.run(code=2).shown
    job.variables["EPOCHS"] = "2"
    job.reformat()
    late = job.run()
    assert "has already completed this command, so" in late.shown
    assert [file.read_text() for file in files] == contents

    job.edit("data")
    again = "--resume", "never", "--run-id", "second"
    assert steps_of(job.run(*again))[0] == 0
    assert not steps_of(job.run(*again)), "a late node of that run has the same flags"
    sandbox.assert_no_processes()


@modes
def test_checkout_at_another_path_is_compared_with_its_own_files(sandbox, mode: str) -> None:
    job = Experiment(sandbox, mode, may_be_late=True)
    job.train_and_stop()
    other = job.copy()
    job.edit("file")
    resumed = job.train_and_stop(cwd=other)
    assert steps_of(resumed)[0] > 0
    assert "edited code" not in resumed.shown


@modes
def test_run_without_a_record_resumes(sandbox: Sandbox, mode: str) -> None:
    job = Experiment(sandbox, mode, may_be_late=False)
    job.train_and_stop()
    delete_input_records(sandbox.directory / "runs", "demo")
    assert steps_of(job.train_and_stop())[0] > 0
    job.edit("file")
    job.run(code=2)


@pytest.mark.parametrize("program", ["train.py", "train.sh"])
def test_late_node_compares_the_files_of_a_script_without_state(sandbox, program: str) -> None:
    job = Experiment(sandbox, "restart", may_be_late=True)
    sandbox.script("train.py", "import helper, sys; print(open(sys.argv[1]).read())")
    if program == "train.sh":
        sandbox.script("train.py", '#!/bin/sh\ncat "$1"; date +%N >> train.log').chmod(0o755)
        job.flags.append("--no-python")
        job.variables["PATH"] = f"{sandbox.directory}:{sandbox.env['PATH']}"
    job.run()
    assert "trains nothing" in job.run().shown
    for kind in ("file", "module") if program == "train.py" else ("file",):
        with job.edited(kind) as words:
            assert words in job.run(code=2).shown


def test_late_node_compares_the_modules_of_a_script_that_skips_its_exit_handlers(
    sandbox: Sandbox,
) -> None:
    job = Experiment(sandbox, "restart", may_be_late=True)
    sandbox.script("train.py", "import helper, os, pickle; pickle.dumps(os._exit); os._exit(0)")
    job.run()
    assert "trains nothing" in job.run().shown
    with job.edited("module") as words:
        assert words in job.run(code=2).shown
