"""A ring that has lost all workers gets the weights of plain `python`, or stops.

The script kills all its workers once, four steps after the checkpoint of step 12.
"""

from __future__ import annotations

import re
import sys

import pytest

from harness.sandbox import Command, Sandbox

SCRIPT = """
import os, pathlib, random, time
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset
import reknit
from step_records import wait_for_step_record

case, loading = os.environ["CASE"], os.environ.get("LOADING")
torch.manual_seed(0)
rows = torch.randn(240, 5)


def load(index):
    is_random = case == "unseeded" and index >= 72  # The audit of step 8 does not notice it.
    return rows[index] + (random.SystemRandom().random() if is_random else 0)


class Rows(Dataset):
    def __len__(self):
        return len(rows)

    def __getitem__(self, index):
        return load(index)


class Stream(IterableDataset):
    def __iter__(self):
        return map(load, range(len(rows)))


data = Stream() if loading == "stream" else Rows()
loader = DataLoader(data, 4, num_workers=1 if loading == "workers" else 0)
model = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
state = reknit.State(model=model, optimizer=optimizer, updates=0, padding=torch.zeros(2**18))
undeclared = 0
is_first_attempt = not os.path.exists("killed")
with reknit.join(state) as ring:
    for step in ring.steps(loader, slots=2, epochs=1, seed=0):
        count = {name: state.updates for name in ("rate", "loss", "decay")} | {case: undeclared}
        for batch in step:
            loss = (model(batch[:, :4]) - batch[:, 4:]).square().mean()
            step.backward(loss * min(1, count["loss"] / 8))
        optimizer.param_groups[0]["lr"] = 0.05 * min(1, (count["rate"] + 1) / 8)
        optimizer.step()
        with torch.no_grad():
            model[1].weight.mul_(1 - count["decay"] / 1000)
        if not (is_first_attempt or undeclared):
            print("RESUMED AT", step.index, flush=True)
        state.updates += 1
        undeclared += 1
        if is_first_attempt and step.index == 15:
            wait_for_step_record("runs")
        if is_first_attempt and step.index == 16:
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), 9)
    print("RESULT", model[1].weight.tolist())
"""
RUN = "run", "--ring", "--job", "t", "--checkpoint-dir", "runs", "--checkpoint-every-steps", "12"
# Only the checkpoint remains, because the snapshots do not fit.
WITHOUT_SNAPSHOTS = "--snapshot-memory", "1"


def run(sandbox: Sandbox, case: str, *flags: str, code: int = 0, **variables: str) -> Command:
    sandbox.script("train.py", SCRIPT)
    variables |= {"CASE": case}
    return sandbox.call(*RUN, *flags, "train.py", variables=variables, code=code)


def results(command: Command) -> set[str]:
    return set(re.findall("RESULT .*", command.shown))


def has_resumed(command: Command) -> bool:
    return bool(re.search(r"RESUMED AT 1\d", command.shown))


def test_declared_state_gives_the_weights_of_python(sandbox: Sandbox) -> None:
    job = run(sandbox, "declared", "--nproc-per-node", "2")

    variables = {"CASE": "declared", "OMP_NUM_THREADS": "1"}
    plain = sandbox.spawn([sys.executable, "train.py"], variables=variables)
    assert plain.wait() == 0
    assert has_resumed(job)
    assert results(job) == results(plain) != set()


@pytest.mark.parametrize(
    ("case", "flags", "subject"),
    [
        ("rate", (), "learning rate"),
        ("loss", ("--nproc-per-node", "2"), "weights"),
        ("decay", WITHOUT_SNAPSHOTS, "weights"),
    ],
)
def test_undeclared_counter_stops_the_job_each_time(
    sandbox: Sandbox, case: str, flags: tuple[str, ...], subject: str
) -> None:
    for _ in range(2):
        job = run(sandbox, case, *flags, code=1)
        assert f"the resume differs: the {subject}" in job.shown
        assert not results(job)


def test_alert_continues_after_a_difference(sandbox: Sandbox) -> None:
    job = run(sandbox, "loss", "--on-resume-mismatch", "alert")
    assert "warning: resume differs: the weights" in job.shown
    assert results(job)


def test_learning_rate_is_compared_without_deterministic_kernels(sandbox: Sandbox) -> None:
    job = run(sandbox, "rate", "--numerics", "relaxed", code=1)
    assert "the resume differs: the learning rate" in job.shown


def test_edited_script_continues_with_other_weights(sandbox: Sandbox) -> None:
    run(sandbox, "loss", code=1)
    sandbox.script("train.py", SCRIPT.replace(" | {case: undeclared}", "").replace("/ 8", "/ 80"))
    job = sandbox.call(*RUN, "--resume", "latest", "train.py", variables={"CASE": "loss"})
    assert has_resumed(job)
    assert results(job)


@pytest.mark.parametrize("loading", ["dataset", "workers", "stream"])
def test_unseeded_augmentation_continues(sandbox: Sandbox, loading: str) -> None:
    job = run(sandbox, "unseeded", LOADING=loading)
    assert has_resumed(job)
    assert results(job)
