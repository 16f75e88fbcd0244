"""One worker of a Trainer's ring is the main process from the script's first line."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest

from harness.job import Job
from harness.sandbox import Sandbox, until_or_exit
from support.ring_trainer import SOURCE, Training

NOTE = """
import accelerate, shutil
def note(event, **fields):
    with Path(f"{OUT}.events").open("a") as file:
        file.write(json.dumps({"event": event, "pid": os.getpid(), **fields}) + "\\n")
state = accelerate.PartialState()
"""
GUARDS = """
guards = {
    "index": arguments.process_index == 0,
    "falsy index": not arguments.process_index,
    "local index": not arguments.local_process_index > 0,
    "local rank": arguments.local_rank in (-1, 0),
    "low rank": arguments.local_rank <= 0,
    "save": arguments.should_save,
    "log": arguments.should_log,
    "state": state.is_main_process,
    "local state": state.is_local_main_process,
    "decorator": state.on_main_process(lambda: True)(),
    "local decorator": state.on_local_main_process(lambda: True)(),
    "indexed decorator": state.on_process(process_index=0)(lambda: True)(),
}
note("guards", held=[name for name, holds in guards.items() if holds], count=len(guards))
if arguments.should_save:
    shutil.rmtree(OUT, ignore_errors=True)

def prepare(name, is_main):
    if is_main:
        time.sleep(0.5)
        Path(f"{OUT}.{name}").touch()

with arguments.main_process_first():
    prepare("first", arguments.process_index == 0)
    assert Path(f"{OUT}.first").exists()
with state.main_process_first(), state.local_main_process_first():
    prepare("nested", state.is_main_process)
    assert Path(f"{OUT}.nested").exists()
prepare("everyone", state.is_main_process)
state.wait_for_everyone()
assert Path(f"{OUT}.everyone").exists()
with transformers.torch_distributed_zero_first(arguments.local_rank):
    prepare("barrier", state.is_main_process)
    assert Path(f"{OUT}.barrier").exists()
"""
NUMBERS = """
index, size = arguments.process_index, arguments.world_size
transformers.set_seed(7 + index)
noise = torch.randn(3)
assert 0 <= index < size
rows = [row for number, row in enumerate(rows[index::size]) if number % size == index]
model.lm_head.register_forward_hook(
    lambda _, __, logits: logits.roll(state.process_index * 2, -1) * (1 + noise[index] / 10)
)
"""
TRACKER = """
if arguments.process_index == 0:
    tracker = lambda: note("tracked", step=trainer.state.global_step)
    note("tracker")
    shutil.rmtree(OUT, ignore_errors=True)
"""
TRACKING_CALLBACK = """
class Tracking(TrainerCallback):
    def on_log(self, args, state, control, **_):
        if state.is_world_process_zero:
            tracker()
trainer.add_callback(Tracking())
"""


def script(setup: str, before_train: str = "", after_train: str = "") -> str:
    start, marker, rest = SOURCE.partition("\ncallbacks = ")  # This follows the arguments.
    assert marker
    source = f"{start}{NOTE}{setup}{marker}{rest}"
    source = source.replace("# ATTACH", f"{before_train}\n# ATTACH")
    return source.replace('reach("after")', f'reach("after")\n{after_train}')


def pids(rows: list[dict[str, Any]]) -> list[int]:
    return [row["pid"] for row in rows]


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Training:
    with Sandbox(tmp_path_factory.mktemp("python")) as sandbox:
        return Training(sandbox, "python").run_with_python()


@pytest.mark.parametrize("attach", [True, False])
def test_guards_hold_on_the_first_main_process_and_on_no_replacement(
    sandbox: Sandbox, reference: Training, attach: bool
) -> None:
    source = script(GUARDS, "assert trainer.is_world_process_zero() == guards['index']")
    if not attach:
        source = source.replace("import torch\n", "import reknit.transformers\nimport torch\n", 1)
        source = source.replace("# ATTACH", "reknit.transformers.attach(trainer)")
    faults = "main:on_step_end:5,main:forward:6:wait"
    training = Training(sandbox, "ring", source=source, FAULTS=faults)
    command = training.start(2, attach=attach)
    until_or_exit([command], lambda: len(training.events("guards")) == 3, "the replacement")
    training.open_gate(1)
    training.wait(command)

    training.assert_equals(reference)
    (main,) = [row for row in training.events("guards")[:3] if row["held"]]
    assert len(main["held"]) == main["count"]
    began_as_main = [row for row in training.events("on_train_begin") if row["is_main"]]
    # The replacement has the role in between if it has joined before the last step.
    first, successor, *_, last = pids(began_as_main)
    assert [first, successor] == pids(training.events("fault"))
    # The script has read its guards, so a new main process runs the code after `train()`.
    assert [last] == pids(training.events("saved"))
    assert pids([row for row in training.events("guards") if row["held"]]) == [first, last]
    assert began_as_main[0]["pid"] == main["pid"]


def test_process_index_as_a_number_is_that_of_plain_python(sandbox: Sandbox) -> None:
    expected = Training(sandbox, "python", source=script(NUMBERS)).run_with_python()
    training = Training(sandbox, "ring", source=script(NUMBERS), FAULTS="main:forward:5")
    assert "evict" not in training.run(2)
    training.assert_equals(expected)
    assert b"reknit" not in (training.directory / "training_args.bin").read_bytes()


def test_loss_that_compares_the_process_index_is_refused_by_that_name(sandbox: Sandbox) -> None:
    hook = "lambda _, __, logits: logits * (2 if state.process_index == 0 else 1)"
    training = Training(
        sandbox, "ring", source=script(f"model.lm_head.register_forward_hook({hook})")
    )
    assert "compares process_index" in training.run(2, code=1)
    assert not training.events("on_step_end")


def test_stored_guard_follows_a_succession(sandbox: Sandbox, reference: Training) -> None:
    setup = """
is_main, rank = arguments.process_index == 0, arguments.process_index
finish = state.on_main_process(lambda: note("finished", held=bool(is_main) and rank == 0))
"""
    source = script(setup, "trainer.evaluate(Stream(rows[27:]))", "finish()")
    source = source.replace('if state.is_world_process_zero and "loss" in logs', "if False")
    training = Training(sandbox, "ring", source=source, FAULTS="main:forward:5")
    training.run(2)
    assert training.result["hash"] == reference.result["hash"]
    assert [row["held"] for row in training.events("finished")] == [True]
    training.assert_no_step_was_repeated()


def test_successor_with_a_guard_in_a_plain_bool_restarts_as_the_main_process(
    sandbox: Sandbox, reference: Training
) -> None:
    setup = """
if arguments.local_rank in (-1, 0):
    shutil.rmtree(OUT, ignore_errors=True)
"""
    store = "trainer.is_main = arguments.local_rank in (-1, 0)"
    source = script(setup, store, "if trainer.is_main:\n    note('finished')")
    training = Training(sandbox, "ring", source=source, FAULTS="main:forward:9")
    assert "is_main was true only on the former main process" in training.run(2)
    training.assert_equals(reference)
    assert len(training.events("finished")) == 1


@pytest.mark.parametrize(
    ("workers", "fault", "flags"),
    [(2, "forward:9", ()), (3, "after:12", ()), (2, "forward:9", ("--no-checkpoints",))],
)
def test_guard_in_a_variable_holds_after_the_training_of_a_successor(
    sandbox: Sandbox, reference: Training, workers: int, fault: str, flags: tuple[str, ...]
) -> None:
    setup = """
is_main = arguments.local_rank in (-1, 0)
if is_main:
    shutil.rmtree(OUT, ignore_errors=True)
"""
    source = script(setup, after_train="if is_main:\n    note('finished')")
    training = Training(sandbox, "ring", source=source, FAULTS=f"main:{fault}")
    training.run(workers, *flags)
    assert len(training.events("finished")) == 1
    training.assert_equals(reference)
    if not flags:  # Without a final checkpoint, the restart returns to the latest snapshot.
        training.assert_no_step_was_repeated()
    # A worker that had trained from the start has taken over, without a restart.
    steps = training.events("on_step_end")
    last = next(row for row in steps if row["is_main"] and row["step"] == 12)
    assert last["pid"] in pids([row for row in steps if row["step"] == 1])
    assert not list(sandbox.directory.glob(".ring-*"))


@pytest.mark.parametrize(
    ("workers", "callback", "after_train"),
    [(2, TRACKING_CALLBACK, ""), (3, TRACKING_CALLBACK, ""), (2, "", "tracker()")],
    ids=["callback", "callback of three workers", "after train"],
)
def test_successor_without_the_tracker_restarts_as_the_main_process(
    sandbox: Sandbox, reference: Training, workers: int, callback: str, after_train: str
) -> None:
    source = script(TRACKER, callback, after_train)
    training = Training(sandbox, "ring", source=source, FAULTS="main:forward:9")
    assert "restarts to run that setup" in training.run(workers)
    training.assert_equals(reference)
    _, second = pids(training.events("tracker"))
    assert pids(training.events("saved")) == [second]
    assert not list(sandbox.directory.glob(".ring-*"))  # The links to the checkpoints.


def test_error_of_every_main_process_fails_the_job(sandbox: Sandbox) -> None:
    source = script("", after_train="raise ValueError('the upload has failed')")
    training = Training(sandbox, "ring", source=source, FAULTS="main:forward:5")
    assert "the upload has failed" in training.run(2, code=1)


@pytest.mark.parametrize("end", ["kill", "scale"])
def test_another_worker_runs_the_setup_of_a_main_process_that_ends_in_it(
    sandbox: Sandbox, reference: Training, end: str
) -> None:
    setup = """
note("setup")
with arguments.main_process_first():
    if state.is_main_process:
        note("main")
        while not Path(f"{OUT}.gate-0").exists():
            time.sleep(0.02)
        Path(f"{OUT}.prepared").touch()
    assert Path(f"{OUT}.prepared").exists()
"""
    # A scale-down removes the last worker, so the first one must not be the main process.
    delay = """
import own_worker
is_first = own_worker.NAME.endswith("-0")
while is_first and not Path(f"{OUT}.events").exists():
    time.sleep(0.02)
"""
    source = script(setup).replace("\noptions = {", f"{delay}\noptions = {{")
    training = Training(sandbox, "ring", source=source)
    command = training.start(2, "--job=trainer")
    until_or_exit([command], lambda: len(training.events("setup")) == 2, "both setups")
    until_or_exit([command], lambda: training.events("main"), "the main process")
    (main,) = pids(training.events("main"))
    if end == "kill":
        os.kill(main, signal.SIGKILL)
    else:
        Job(sandbox, "trainer").call("scale", "1")
    until_or_exit([command], lambda: len(training.events("main")) == 2, "a new main process")
    training.open_gate()
    training.wait(command)
    training.assert_equals(reference)
    assert pids(training.events("saved")) == pids(training.events("main"))[1:]


def test_local_guards_hold_once_on_each_node(sandbox: Sandbox, reference: Training) -> None:
    setup = """
from own_worker import NODE as node
with arguments.main_process_first():
    if state.is_local_main_process:
        time.sleep(0.5)
        Path(f"{OUT}.{node}").touch()
        note("prepared", node=node, is_main=state.is_main_process)
    assert Path(f"{OUT}.{node}").exists()
"""
    training = Training(sandbox, "ring", source=script(setup))
    flags = "--job=trainer", "--nnodes=2"
    first = training.start(2, *flags, "--node=a")
    first.until("dashboard")
    training.slots = 0  # A joining node inherits the value.
    second = training.start(2, *flags, "--node=b")
    training.wait(first)
    training.wait(second)

    training.assert_equals(reference)
    prepared = training.events("prepared")
    assert sorted(row["node"] for row in prepared) == ["a", "b"]
    assert pids([row for row in prepared if row["is_main"]]) == pids(training.events("saved"))
