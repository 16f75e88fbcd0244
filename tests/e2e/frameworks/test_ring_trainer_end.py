"""A former main process of a Trainer in ring mode, and the code after `train()`."""

from __future__ import annotations

import json
import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from harness.job import Job
from harness.processes import send_signal
from harness.sandbox import Sandbox, until_or_exit
from support.ring_trainer import SOURCE, Training

LATEST_ONLY = {"save_total_limit": 1, "load_best_model_at_end": False}
FLAGS = "--job=trainer", "--slots=4"


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Training:
    with Sandbox(tmp_path_factory.mktemp("python")) as sandbox:
        return Training(sandbox, "python").run_with_python()


def after_training(code: str) -> str:
    """Return the script with further code between `train()` and `save_model()`."""
    assert SOURCE.count('\nreach("after")\n') == 1
    return SOURCE.replace('\nreach("after")\n', f'\nreach("after")\n{code}\n')


def files_of(directory: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in directory.rglob("*")}


# ---------------------------------------------------------------------------- A former main process


def test_main_process_changes_no_file_when_it_wakes_after_its_eviction(sandbox: Sandbox) -> None:
    faults = "main:save:4:wait,main:on_step_end:11:wait"
    training = Training(sandbox, "ring", "", LATEST_ONLY, FAULTS=faults)
    command = training.start(2, *FLAGS)
    former = training.wait_for_fault(command)["pid"]
    os.kill(former, signal.SIGSTOP)
    training.open_gate(0)
    training.wait_for_fault(command, 2)
    before = files_of(training.directory)
    assert training.directory / "checkpoint-8" in before

    with suppress(ProcessLookupError):  # On a busy machine, its agent has already killed it.
        os.kill(former, signal.SIGCONT)
    until_or_exit([command], lambda: former not in sandbox.alive(), "the former main process")
    assert files_of(training.directory) == before
    training.open_gate(1)
    training.wait(command)


def test_hung_main_process_is_ended_by_its_eviction(sandbox: Sandbox, reference: Training) -> None:
    training = Training(sandbox, "ring", FAULTS="main:save:4:wait")
    shown = training.run(2, *FLAGS, "--stuck-after=5")
    assert "was evicted as the main process" in shown
    training.assert_equals(reference)


def test_successor_continues_only_after_the_exit_of_a_suspended_main_process(
    sandbox: Sandbox, reference: Training
) -> None:
    training = Training(sandbox, "ring", FAULTS="main:after:12:wait,main:after:12:wait")
    command = training.start(2, *FLAGS)
    former = training.wait_for_fault(command)["pid"]
    os.kill(former, signal.SIGSTOP)
    training.wait_for_fault(command, 2)
    assert former not in sandbox.alive()
    training.open_gate(1)
    training.wait(command)
    training.assert_equals(reference)


def test_main_process_continues_when_its_lease_expires_without_an_eviction(
    sandbox: Sandbox, reference: Training
) -> None:
    """The script holds the GIL, so that no thread can renew the lease."""
    source = after_training("import ctypes; ctypes.PyDLL(None).system(b'sleep 2')")
    training = Training(sandbox, "ring", source=source)
    assert "evicted" not in training.run(2, *FLAGS)
    training.assert_equals(reference)


def test_exception_of_the_main_process_is_printed_despite_its_eviction(sandbox: Sandbox) -> None:
    source = SOURCE.replace('if action == ["wait"]:', 'assert action != ["raise"]\n        if 0:')
    source = source.replace('record("finally")', 'time.sleep(1); record("finally")')
    training = Training(sandbox, "ring", source=source, FAULTS="main:on_log:6:raise")
    assert "was evicted as the main process" not in training.run(2, *FLAGS)
    assert training.events("fault")[0]["pid"] in {row["pid"] for row in training.events("finally")}


def test_successor_has_the_callback_states_of_the_latest_save(sandbox: Sandbox) -> None:
    def states(training: Training) -> dict[str, object]:
        state = json.loads((training.directory / "trainer_state.json").read_text())
        return state["stateful_callbacks"]

    source = after_training("trainer.save_state()")
    options = "noisy metric", {"num_train_epochs": 8, "metric_for_best_model": "score"}, source
    expected = Training(sandbox, "python", *options).run_with_python()
    training = Training(sandbox, "ring", *options, FAULTS="main:after:16")
    training.run(2, *FLAGS)
    assert training.events("fault")
    assert states(training) == states(expected)


# -------------------------------------------------------------------------- The code after train()


@pytest.mark.parametrize("failure", ["raise OSError('the upload failed')", "sys.exit(3)"])
def test_same_command_repeats_the_code_after_the_training_when_that_has_failed(
    sandbox: Sandbox, reference: Training, failure: str
) -> None:
    source = after_training(f"if not Path('repaired').exists(): {failure}")
    training = Training(sandbox, "ring", source=source)
    for _ in range(2):
        assert "the training is complete" in training.run(2, *FLAGS, code=1)
    sandbox.open("repaired")
    training.run(2, *FLAGS)
    training.assert_equals(reference)
    training.assert_no_step_was_repeated()


def test_script_that_exits_on_sigterm_after_the_training_is_not_complete(
    sandbox: Sandbox, reference: Training
) -> None:
    source = after_training("if received_signals: sys.exit()")
    training = Training(sandbox, "ring", "stops at sigterm", None, source)
    training.variables["FAULTS"] = "main:after:12:wait"
    command = training.start(2, *FLAGS)
    training.wait_for_fault(command)
    command.signal(signal.SIGTERM)
    job = Job(sandbox, "trainer")
    job.wait_for(lambda: len(job.events("worker.leaving")) >= 2, "the requests to leave")
    training.open_gate()
    training.wait(command, 128 + signal.SIGTERM)
    assert not training.events("saved")

    training.run(2, *FLAGS)
    training.assert_equals(reference)
    training.assert_no_step_was_repeated()


def test_kills_during_the_shutdown_of_python_do_not_fail_the_job(
    sandbox: Sandbox, reference: Training
) -> None:
    kill = "import atexit; atexit.register(os.kill, os.getpid(), signal.SIGKILL)"
    training = Training(sandbox, "ring", source=SOURCE.replace("# ATTACH", kill))
    training.run(2, *FLAGS)
    training.assert_equals(reference)
    assert len(training.events("saved")) == 1


def test_script_that_skips_its_exit_handlers_saves_its_model_once(
    sandbox: Sandbox, reference: Training
) -> None:
    training = Training(sandbox, "ring", source=SOURCE + "os._exit(0)\n")
    training.run(2, *FLAGS)
    training.assert_equals(reference)
    assert len(training.events("saved")) == 1


def test_unreadable_storage_does_not_fail_a_finished_job_that_has_no_copy(
    sandbox: Sandbox, reference: Training
) -> None:
    """An exit through native code leaves the outcome to the launcher."""
    source = SOURCE + (
        "os.rename('saved', 'moved'); os.symlink('saved', 'saved')\n"
        "import ctypes; ctypes.CDLL(None)._exit(0)\n"
    )
    training = Training(sandbox, "ring", source=source)
    training.run(1, *FLAGS, "--checkpoint-dir=saved")
    training.assert_equals(reference)


def test_successor_repeats_a_thread_that_was_killed_after_the_last_line(sandbox: Sandbox) -> None:
    source = after_training(
        "import threading\n"
        "def upload(): threading.main_thread().join(); reach('upload'); record('uploaded')\n"
        "threading.Thread(target=upload).start()"
    )
    training = Training(sandbox, "ring", source=source, FAULTS="main:upload:12")
    training.run(2, *FLAGS)
    assert len(training.events("fault")) == len(training.events("uploaded")) == 1


def test_script_saves_its_model_while_the_final_checkpoint_cannot_be_written(
    sandbox: Sandbox, reference: Training
) -> None:
    training = Training(sandbox, "ring", FAULTS="main:on_step_end:11:wait")
    command = training.start(2, *FLAGS, "--checkpoint-dir=saved")
    training.wait_for_fault(command)
    directory = sandbox.directory / "saved"
    moved = directory.rename(sandbox.directory / "moved")
    directory.touch()
    training.open_gate()
    command.until("waiting for the final checkpoint")
    training.assert_equals(reference)

    link = sandbox.directory / "link"  # The worker must not find the path missing in between.
    link.symlink_to(moved)
    link.replace(directory)
    assert "latest checkpoint at step 12" in training.wait(command)
    (training.directory / "result.json").unlink()
    training.run(2, *FLAGS, "--checkpoint-dir=saved", "--resume=latest")
    training.assert_equals(reference)
    training.assert_no_step_was_repeated()


# ------------------------------------------------------------------------------------ Several nodes


def start_nodes(training: Training, job: Job) -> None:
    job.variables = training.variables
    flags = "--ring", "--attach", "--slots=4", "--nnodes=1:2", "--last-call=600"
    for node in "ab":
        job.launch(
            *flags, f"--checkpoint-dir={job.sandbox.directory}/saved", training.script, node=node
        )


def test_main_process_changes_no_file_when_its_whole_node_wakes(sandbox: Sandbox) -> None:
    faults = "main:save:4:wait,main:on_step_end:11:wait"
    training = Training(sandbox, "ring", "", LATEST_ONLY, FAULTS=faults)
    job = Job(sandbox, "trainer")
    job.up()
    start_nodes(training, job)
    former = job.wait_for(lambda: training.events("fault"), "the save")[0]["pid"]
    (suspended,) = (pids for node in "ab" if former in (pids := job.pids(node)))
    send_signal(signal.SIGSTOP, *suspended)
    training.open_gate(0)
    job.wait_for(lambda: training.events("fault")[1:], "the successor")
    before = files_of(training.directory)

    send_signal(signal.SIGCONT, former)  # Its agent cannot end it yet.
    job.wait_for(lambda: former not in sandbox.alive(), "the exit of the former main process")
    assert files_of(training.directory) == before
    send_signal(signal.SIGCONT, *suspended)
    training.open_gate(1)
    assert [launcher.wait() for launcher in job.launchers.values()] == [0, 0], job.describe()


def test_failure_after_the_training_fails_all_nodes(sandbox: Sandbox, reference: Training) -> None:
    source = after_training("if not Path('repaired').exists(): raise OSError")
    training = Training(sandbox, "ring", source=source)
    job = Job(sandbox, "trainer")
    job.up()
    for code in (1, 0):
        start_nodes(training, job)
        assert [each.wait() for each in job.launchers.values()] == [code] * 2, job.describe()
        sandbox.open("repaired")
    training.assert_equals(reference)
    training.assert_no_step_was_repeated()
