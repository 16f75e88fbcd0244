"""The ways in which a ring mode script can end.

Two cases are from public reports: Lightning-AI/pytorch-lightning#1455 (a SIGTERM handler) and
sdatkinson/neural-amp-modeler#501 (Ctrl-C).
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import closing

import pytest

from harness.sandbox import REKNIT, Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.runs.probes import events, latest_checkpoint_step, members, poll
from support.terminal import Terminal

SETUP = """
import hashlib, os, pathlib, signal, sys, time
import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset
import reknit

torch.manual_seed(0)
x = torch.randn(240, 8)
data = TensorDataset(x, (x.sum(1) > 0).long())
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def train(step, seconds=0.0):
    for inputs, labels in step:
        time.sleep(seconds)
        step.backward(F.cross_entropy(model(inputs), labels))
    optimizer.step()
"""


def start(sandbox: Sandbox, source: str, workers: int, *options: str) -> Command:
    script = str(sandbox.script("train.py", SETUP + source))
    flags = ("--ring", "--job=t", "--node=n", f"--nproc-per-node={workers}")
    return sandbox.start("run", *flags, *options, script)


# After its handler has run, n-2 ignores the signal, and the other workers save and leave the loop.
SIGTERM_HANDLER = """
received = []
signal.signal(signal.SIGTERM, lambda *_: received.append(True))
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=10, slots=4, epochs=100_000, seed=0):
        train(step, 0.25)
        pathlib.Path(f"{ring.id}.trains").touch()
        if received and ring.id != "n-2":
            torch.save(model.state_dict(), f"{ring.id}.pt")
            break
"""


def test_only_the_signaled_worker_leaves_when_script_handles_sigterm(sandbox: Sandbox) -> None:
    run = start(sandbox, SIGTERM_HANDLER, 4)
    until(
        lambda: len(list(sandbox.directory.glob("*.trains"))) == 4, "all workers to train", TIMEOUT
    )
    pids = {name: member["pid"] for name, member in members(sandbox, "t").items()}

    sandbox.call("scale", "2", "--job", "t")
    poll(lambda: members(sandbox, "t").keys() == {"n-0", "n-1"}, "n-2 and n-3 to leave")
    os.kill(pids["n-1"], signal.SIGTERM)
    poll(
        lambda: set(pids.values()) & sandbox.processes().keys() == {pids["n-0"]},
        "all workers but n-0 to exit",
    )
    assert {file.name for file in sandbox.directory.glob("*.pt")} == {"n-1.pt", "n-3.pt"}

    (sandbox.directory / "n-0.trains").unlink()
    until((sandbox.directory / "n-0.trains").exists, "n-0 to continue", TIMEOUT)
    sandbox.call("stop", "--job", "t")
    # The last worker's handler can end the loop first.
    assert run.wait(TIMEOUT) in {0, 143}, run.shown
    assert sandbox.json("ledger", "verify", "--job", "t")["ok"]


# With one slot, one of the two workers is idle. The other one is preempted, and its script leaves
# the loop.
PREEMPTED_OWNER = """
signal.signal(signal.SIGTERM, lambda *_: None)
preempt = pathlib.Path("preempt")
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    for step in ring.steps(data, micro_batch=10, slots=1, epochs=2, seed=0):
        losses = [step.backward(F.cross_entropy(model(inputs), labels)) for inputs, labels in step]
        optimizer.step()
        if losses and step.index == 30 and preempt.exists():
            preempt.unlink()
            signal.raise_signal(signal.SIGTERM)
            break
    else:
        weights = b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())
        print("END", step.index, hashlib.sha256(weights).hexdigest(), flush=True)
"""


def test_idle_worker_resumes_a_run_that_all_other_workers_have_left(sandbox: Sandbox) -> None:
    (sandbox.directory / "preempt").touch()
    run = start(sandbox, PREEMPTED_OWNER, 2)
    assert run.wait(TIMEOUT) == 0, run.shown
    assert not (sandbox.directory / "preempt").exists()

    env = sandbox.env | {"OMP_NUM_THREADS": "1"}
    baseline = subprocess.check_output(
        [sys.executable, "train.py"], cwd=sandbox.directory, env=env, text=True
    )
    assert re.findall(r"END .*", run.shown) == [baseline.strip()], run.shown
    assert sandbox.json("ledger", "verify", "--job", "t")["ok"]


CTRL_C = """
try:
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        for step in ring.steps(data, micro_batch=10, slots=2, epochs=100_000, seed=0):
            for inputs, labels in step:
                if step.index == 30 and ring.id == "n-1":
                    time.sleep(2.0)  # The first worker sends its control message in the meantime.
                    print("blocked", flush=True)
                    while not os.path.exists("release"):
                        time.sleep(0.05)
                step.backward(F.cross_entropy(model(inputs), labels))
            optimizer.step()
            time.sleep(0.05)
            print("training", step.index, flush=True)
except KeyboardInterrupt:
    print("caught-interrupt", flush=True)
if ring.is_main_process:
    time.sleep(1.0)  # A slow save must not be cut short.
    torch.save(model.state_dict(), "final.pt")
"""


def test_code_after_the_loop_runs_when_script_catches_ctrl_c(sandbox: Sandbox) -> None:
    """Ctrl-C between the control messages of two workers must not use up the grace period."""
    run = start(sandbox, CTRL_C, 2, "--no-shared-memory", "--grace=86400")
    run.until("] blocked")
    run.signal(signal.SIGINT)
    poll(lambda: events(sandbox, "t", "worker.leaving"), "the request to leave")
    sandbox.open("release")
    assert run.wait(TIMEOUT) == 130, run.shown
    # Ctrl-C drains the workers separately, so one can leave before the end.
    assert "caught-interrupt" in run.shown
    assert (sandbox.directory / "final.pt").exists()
    assert "Traceback" not in run.shown
    last_step = max(map(int, re.findall(r"\] training (\d+)", run.shown)))
    assert latest_checkpoint_step(sandbox, "t") == last_step + 1


def test_stop_interrupts_the_script_on_every_worker(sandbox: Sandbox) -> None:
    sandbox.open("release")
    run = start(sandbox, CTRL_C, 2)
    run.until("training 3", TIMEOUT)
    sandbox.call("stop", "--job", "t")
    run.wait(TIMEOUT)
    assert run.shown.count("caught-interrupt") == 2, run.shown
    assert (sandbox.directory / "final.pt").exists()


FAILS_AFTER_TRAINING = """
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=10, slots=4, seed=0):
        train(step)
    if not os.path.exists("repaired"):
        raise ValueError("the final save failed")
    pathlib.Path("saved").touch()
"""


def test_command_fails_when_script_raises_after_its_last_step(sandbox: Sandbox) -> None:
    run = start(sandbox, FAILS_AFTER_TRAINING, 2)
    assert run.wait(TIMEOUT) == 1, run.shown
    assert "ValueError: the final save failed" in "\n".join(run.err[-15:])
    assert sandbox.json("status", "--job", "t")["state"] == "completed"
    sandbox.assert_no_processes()

    sandbox.open("repaired")
    run = start(sandbox, FAILS_AFTER_TRAINING, 2)
    assert run.wait(TIMEOUT) == 0, run.shown
    assert (sandbox.directory / "saved").exists()
    assert events(sandbox, "t", "checkpoint.restored")[-1]["step"] == 6


def test_same_command_repeats_the_code_in_which_the_main_process_was_killed(
    sandbox: Sandbox,
) -> None:
    script = FAILS_AFTER_TRAINING.replace("if not os", "if ring.is_main_process and not os")
    script = script.replace('raise ValueError("the final save failed")', "os.kill(os.getpid(), 9)")
    script = script.replace('pathlib.Path("saved")', 'pathlib.Path(f"{ring.is_main_process}")')
    run = start(sandbox, script, 2)
    assert run.wait(TIMEOUT) == 1, run.shown

    sandbox.open("repaired")
    run = start(sandbox, script, 2)
    assert run.wait(TIMEOUT) == 0, run.shown
    assert (sandbox.directory / "True").exists(), run.shown


BECOMES_UNSAVABLE = """
class Late:
    def state_dict(self):
        return {"value": self.value}  # It exists only after the first step.

    def load_state_dict(self, saved):
        self.value = saved["value"]

late = Late()
with reknit.join(reknit.State(model=model, optimizer=optimizer, late=late)) as ring:
    for step in ring.steps(data, micro_batch=10, slots=4, seed=0):
        train(step)
        late.value = 1 if os.path.exists("repaired") else (each for each in "ab")
"""


def test_run_without_checkpoints_needs_no_savable_state(sandbox: Sandbox) -> None:
    run = start(sandbox, BECOMES_UNSAVABLE, 1, "--no-checkpoints")
    assert run.wait(TIMEOUT) == 0, run.shown


def test_run_stops_if_its_state_cannot_be_saved_after_a_step(sandbox: Sandbox) -> None:
    run = start(sandbox, BECOMES_UNSAVABLE, 1)
    assert run.wait(TIMEOUT) != 0, run.shown
    assert "no checkpoint can be written: " in run.shown

    sandbox.open("repaired")
    run = start(sandbox, BECOMES_UNSAVABLE, 1)
    assert run.wait(TIMEOUT) == 0, run.shown


FAILS_IN_STEP_5 = """
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=10, slots=4, epochs=3, seed=0):
        if step.index == 5:
            raise ValueError("bad step")
        train(step)
"""


def test_repeated_error_is_printed_once_and_does_not_quarantine_the_node(sandbox: Sandbox) -> None:
    run = start(sandbox, FAILS_IN_STEP_5, 1)
    assert run.wait(TIMEOUT) == 1, run.shown
    assert [event["step"] for event in events(sandbox, "t", "worker.failed")] == [5] * 4
    assert "failed: t (5 steps of 18" in run.shown
    # When it first occurs, and in the summary.
    assert run.shown.count("Traceback (most recent call last):") == 2
    assert not events(sandbox, "t", "node.quarantined")


ENDS_WITH_NAN = """
model[0].bias.requires_grad_(False)[0] = -float("inf")  # A frozen mask is not reported.
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=10, slots=4, epochs=1, seed=0):
        train(step)
        if step.index == 5:
            model[2].bias.detach()[0] = float("nan")
    ring.evaluate(data, lambda batch: {"loss": 1.0}, micro_batch=10)
print("after the loop", flush=True)
"""


def test_run_fails_when_final_weights_contain_nan(sandbox: Sandbox) -> None:
    run = start(sandbox, ENDS_WITH_NAN, 1)
    assert run.wait(TIMEOUT) == 1, run.shown
    assert "after the loop" in run.shown
    assert re.search(r"failed: t .*weights contain NaN or Inf, first in \S*2.bias", run.shown)
    assert "checkpoints export" not in run.shown
    assert (
        sandbox.json("checkpoints", "ls", "--job", "t")[0]["problem"]
        == "the weights contain NaN or Inf"
    )


BECOMES_NAN = """
model[0].bias.detach()[0] = -float("inf")  # A mask does not make a checkpoint suspect.
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    for step in ring.steps(data, micro_batch=10, slots=4, epochs=5, seed=0):
        train(step)
        if step.index == 5 and not os.path.exists("corrected"):
            model[2].bias.detach()[0] = float("nan")
print("after the loop", flush=True)
"""


def test_nan_weights_stop_the_run_and_keep_the_last_good_checkpoint(sandbox: Sandbox) -> None:
    options = "--checkpoint-every-steps=4", "--keep=1"
    run = start(sandbox, BECOMES_NAN, 2, *options)
    assert run.wait(TIMEOUT) == 1, run.shown
    assert re.search(r"failed: t \(7 steps of 30.*weights contain NaN", run.shown), run.shown
    assert "the last good checkpoint is at step 4" in run.shown
    assert "after the loop" not in run.shown
    assert len(events(sandbox, "t", "worker.started")) == 2

    (sandbox.directory / "corrected").touch()
    run = start(sandbox, BECOMES_NAN, 2, *options)
    assert run.wait(TIMEOUT) == 0, run.shown
    assert events(sandbox, "t", "checkpoint.restored")[-1]["step"] == 4


# The steps 8 and 16 are audited.
WRONG_GRADIENTS = """
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    for step in ring.steps(data, micro_batch=10, slots=3, epochs=5, seed=0):
        is_wrong = ring.id == "n-1" and step.index > 10
        for inputs, labels in step:
            step.backward(F.cross_entropy(model(inputs), labels) * (1 + is_wrong))
        optimizer.step()
"""


def state_hash(run: Command) -> str:
    assert run.wait(TIMEOUT) == 0, run.shown
    return str(re.findall(r"state hash (\w+)", run.shown)[0])


def test_steps_before_a_failed_audit_are_repeated(sandbox: Sandbox) -> None:
    run = start(sandbox, WRONG_GRADIENTS, 3, "--checkpoint-every-steps=4", "--keep=1")
    repeated = state_hash(run)
    assert "wrong gradients of n-1 may have been committed in steps 9 to 15" in run.shown
    assert events(sandbox, "t", "checkpoint.restored")[-1]["step"] <= 9
    assert sandbox.json("ledger", "verify", "--job", "t")["ok"]
    assert repeated == state_hash(start(sandbox, WRONG_GRADIENTS, 1, "--resume=never"))


FLIPS_FROZEN_BIT = """
frozen = torch.nn.ParameterList([torch.zeros(5_000_000), torch.ones(1)]).requires_grad_(False)
with reknit.join(reknit.State(model=model, optimizer=optimizer, frozen=frozen)) as ring:
    for step in ring.steps(data, micro_batch=10, slots=3, epochs=3, seed=0):
        for inputs, labels in step:
            step.backward(F.cross_entropy(model(inputs), labels) * frozen[1])
        optimizer.step()
        if step.index == 10 and {condition}:
            pathlib.Path("flipped").touch()
            frozen[1].numpy().view("int32")[0] ^= 1 << 22
"""


def test_single_worker_undoes_a_flipped_bit_but_not_an_edit_that_recurs(sandbox: Sandbox) -> None:
    def train(condition: str) -> str:
        script = FLIPS_FROZEN_BIT.format(condition=condition)
        return state_hash(start(sandbox, script, 1, "--resume=never", "--max-restarts=0"))

    flipped_once = train('not os.path.exists("flipped")')
    assert [event["by"] for event in events(sandbox, "t", "worker.diverged")] == ["checksum"]
    assert flipped_once == train("False") != train("True")


# Each worker owns one slot, so its second micro-batch serves the audit.
NAN_IN_AUDIT = """
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    for step in ring.steps(data, micro_batch=10, slots=2, epochs=1, seed=0):
        for call, (inputs, labels) in enumerate(step):
            if (ring.id, step.index, call) == ("n-1", 4, 1):
                print("injected a NaN", flush=True)
                inputs = inputs * float("nan")
            step.backward(F.cross_entropy(model(inputs), labels))
        optimizer.step()
"""


def test_transient_nan_in_an_audit_does_not_disable_audits(sandbox: Sandbox) -> None:
    run = start(sandbox, NAN_IN_AUDIT, 2)
    assert run.wait(TIMEOUT) == 0, run.shown
    assert "injected a NaN" in run.shown
    assert not events(sandbox, "t", "job.inexact")


BREAKPOINT = """
with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    for step in ring.steps(data, micro_batch=10, slots=4, epochs=1, seed=0):
        if step.index == 3:
            breakpoint()
        train(step)
"""


@pytest.mark.parametrize(("command", "code"), [(b"c\n", 0), (b"q\ny\n", 1)])
def test_breakpoint_reads_the_terminal(sandbox: Sandbox, command: bytes, code: int) -> None:
    script = str(sandbox.script("train.py", SETUP + BREAKPOINT))
    with closing(Terminal()) as terminal:
        process = sandbox.spawn(terminal.attach([*REKNIT, "run", "--ring", script])).process

        def wait_for_prompt(number: int) -> None:
            until(
                lambda: terminal.read().count("(Pdb)") >= number or process.poll() is not None,
                "the debugger's prompt or the end of the job",
            )

        for number, line in enumerate((b"p f'step={step.index}'\n", command), start=1):
            wait_for_prompt(number)
            os.write(terminal.master, line)
        wait_for_prompt(3)  # Only a restart would show it.
        assert "'step=3'" in terminal.read()
        assert process.returncode == code, terminal.read()


# The run ends as soon as the error is published, so the agent's SIGTERM races with its output.
SIGTERM_BEFORE_TRACEBACK = """
def terminate():
    signal.raise_signal(signal.SIGTERM)

def print_after_sigterm(*exception):
    terminate()
    sys.__excepthook__(*exception)

sys.excepthook = print_after_sigterm
error = ValueError("boom")
error.add_note("hint: " + "correct the script")
try:
    with reknit.join(reknit.State(model=model, optimizer=optimizer)):
        raise error
finally:
    {cleanup}
"""


@pytest.mark.parametrize("cleanup", ["pass", "terminate()"])
def test_traceback_is_shown_when_sigterm_follows_the_error(sandbox: Sandbox, cleanup: str) -> None:
    run = start(sandbox, SIGTERM_BEFORE_TRACEBACK.format(cleanup=cleanup), 1)
    assert run.wait() == 1, run.shown
    assert run.shown.count("hint: correct the script") == 1, run.shown
