"""The global batch of a Trainer in ring mode is chosen, and its script sees it."""

from __future__ import annotations

import signal

import pytest

from harness.job import Job
from harness.sandbox import Sandbox
from support.ring_trainer import SOURCE, Training

OWN_SCHEDULE = """
batch = arguments.train_batch_size * arguments.gradient_accumulation_steps * arguments.world_size
steps = 3 * -(-27 // batch)
trainer.optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
trainer.lr_scheduler = transformers.get_linear_schedule_with_warmup(trainer.optimizer, 2, steps)
"""
IMPORT = "import reknit.transformers\nimport transformers\n"
ATTACH = "reknit.transformers.attach(trainer)"


def with_attach(source: str) -> str:
    source = source.replace("import transformers\n", IMPORT, 1)
    return source.replace("# ATTACH", ATTACH)


@pytest.mark.parametrize("attach", [True, False])
def test_schedule_of_the_script_uses_the_slots(sandbox: Sandbox, attach: bool) -> None:
    source = SOURCE.replace("# ATTACH", f"{OWN_SCHEDULE}# ATTACH")
    expected = Training(sandbox, "python", source=source).run_with_python()
    source = source if attach else with_attach(source)
    training = Training(sandbox, "ring", "", {"gradient_accumulation_steps": 2}, source)
    training.run(2, "--slots=4", attach=attach)
    training.assert_equals(expected)


def test_schedule_from_another_accumulation_is_refused(sandbox: Sandbox) -> None:
    setup = f"arguments.gradient_accumulation_steps = 2{OWN_SCHEDULE}"
    training = Training(sandbox, "ring", source=SOURCE.replace("# ATTACH", setup))
    assert "pass --slots 2" in training.run(2, code=1)


@pytest.mark.parametrize(("workers", "nodes"), [(2, "1"), (1, "1:2")])
def test_several_workers_need_slots(sandbox: Sandbox, workers: int, nodes: str) -> None:
    training = Training(sandbox, "ring", source=SOURCE.replace("# ATTACH", "record('setup')"))
    training.slots = 0
    shown = training.run(workers, f"--nnodes={nodes}", code=1)
    assert "--slots 8 for the global batch of torchrun" in shown
    assert "--slots 4 for that of plain python" in shown
    assert not training.events("setup")


@pytest.mark.parametrize("stop", ["signal", "command"])
def test_resumed_run_inherits_the_slots(sandbox: Sandbox, stop: str) -> None:
    expected = Training(sandbox, "python").run_with_python()
    arguments = {"gradient_accumulation_steps": 1}
    training = Training(sandbox, "ring", "", arguments, FAULTS="main:forward:2:wait")
    job = Job(sandbox, "trainer")
    command = training.start(2, "--job=trainer", "--slots=4")
    training.wait_for_fault(command)
    if stop == "signal":
        command.signal(signal.SIGTERM)
    else:
        sandbox.start("stop", "--job=trainer")
    job.wait_for(lambda: len(job.events("worker.leaving")) >= 2, "the requests to leave")
    training.open_gate()
    training.wait(command, 128 + signal.SIGTERM)

    training.slots = 0
    training.run(2, "--job=trainer")
    training.assert_equals(expected)
    training.assert_no_step_was_repeated()


def test_run_that_starts_with_one_worker_keeps_its_accumulation(sandbox: Sandbox) -> None:
    expected = Training(sandbox, "python").run_with_python()
    training = Training(sandbox, "ring", FAULTS="main:forward:1:wait")
    training.slots = 0
    job = Job(sandbox, "trainer")
    command = training.start(1, "--job=trainer")
    training.wait_for_fault(command)
    job.call("scale", "2")
    job.wait_for(lambda: len(job.worlds()[-1]["members"]) == 2, "two members")
    training.open_gate()
    training.wait(command)
    training.assert_equals(expected)
    assert len({row["pid"] for row in training.events("batch")}) == 2
