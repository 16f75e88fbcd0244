"""Jobs that cannot run at every world size, with real launchers as nodes."""

from __future__ import annotations

import signal

from harness.checkpoints import saved_checkpoints
from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT

JOB = "sizes"

WITHOUT_STATE = """
import os, pathlib, time
from rank_probes import require_world_size_to_divide

size = int(os.environ["WORLD_SIZE"])
require_world_size_to_divide(4)
assert size != 4, "out of memory"
print(f"running at {size}")
while not pathlib.Path("finish").exists():
    time.sleep(0.05)
"""

WITH_STATE = """
import time, torch, reknit

torch.distributed.init_process_group("gloo")
size = torch.distributed.get_world_size()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
state = reknit.State(model=model, snapshot_every=1)
for count, step in enumerate(state.loop(range(100_000))):
    torch.distributed.barrier()
    time.sleep(0.1)
    if count == 5 or size != 3:
        print(f"size {size} resumed={step > count}")
    assert size == 3
"""

FAILS_IN_FIRST_UPDATE = """
import pathlib, time, torch, reknit

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
state = reknit.State(model=model, optimizer=optimizer)
for step in state.loop(range(100_000)):
    model(torch.ones(1)).backward()
    time.sleep(0.05)
    if step % 4 == 3:
        assert torch.distributed.get_world_size() == 1, "out of memory"
        optimizer.step()
        optimizer.zero_grad()
        if pathlib.Path("finish").exists():
            break
    if step == 8:
        print("has trained")
"""


def test_job_avoids_reported_and_failed_sizes(sandbox: Sandbox) -> None:
    script = sandbox.script("train.py", WITHOUT_STATE)

    def start(node: str) -> Command:
        flags = "--nnodes=1:4", "--last-call=0", "--max-restarts=1", "--grow-after=0"
        return sandbox.start("run", "--job", JOB, "--node", node, *flags, str(script))

    first = start("a")
    first.until("running at 1")
    nodes = [first, start("b"), start("c")]
    first.until("running at 2")
    first.until("keeping 1 spare node: the job cannot run at world size 3")
    nodes.append(start("d"))
    first.until("resize-failed")
    first.until("keeping 2 spare nodes")
    world = sandbox.json("status", "--job", JOB)["world"]
    assert (world["size"], world["restarts"]) == (2, 0)
    assert "out of memory" in world["size_limit"]
    sandbox.open("finish")
    for node in nodes:
        assert node.wait(TIMEOUT) == 0, node.shown


def test_restore_and_final_save_include_the_parts_on_a_spare(sandbox: Sandbox) -> None:
    """Each of the three nodes holds two parts, so the remaining rank needs one from the spare.

    It restores the snapshot and fails, so the job saves that snapshot when its wait times out.
    """
    sandbox.env |= WITH_TORCH
    script = sandbox.script("train.py", WITH_STATE)
    directory = str(script.parent / "checkpoints")

    def start(node: str) -> Command:
        flags = ["--nnodes", "1,3", "--last-call", "300", "--rdzv-conf", "join_timeout=20"]
        flags += ["--checkpoint-dir", directory, "--checkpoint-every-steps", "100000"]
        return sandbox.start("run", "--job", JOB, "--node", node, *flags, str(script))

    first = start("a")
    first.until("restart mode")
    spare = start("b")
    lost = start("c")
    first.until("size 3 resumed=False")
    lost.signal(signal.SIGKILL)
    for node in (first, spare):
        assert node.wait(TIMEOUT) == 69, node.shown
    assert "size 1 resumed=True" in first.shown + spare.shown
    assert "from checkpoint" not in first.shown
    saved = saved_checkpoints(directory, JOB)
    assert [(one.step >= 4, one.workers) for one in saved] == [(True, 3)], first.shown


def test_scaled_job_returns_when_its_first_optimizer_step_fails(sandbox: Sandbox) -> None:
    sandbox.env |= WITH_TORCH
    script = sandbox.script("train.py", FAILS_IN_FIRST_UPDATE)
    node = sandbox.start("run", "--job", JOB, "--max-restarts", "0", str(script))
    node.until("has trained")
    sandbox.call("scale", "2", "--job", JOB)
    node.until("failed to start training at world size 2")
    sandbox.open("finish")
    assert node.wait(TIMEOUT) == 0, node.shown
    assert "restarted 1 rank" in node.shown
