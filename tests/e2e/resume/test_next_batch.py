"""A planned stop records the next batch and step, and the resume compares them."""

from __future__ import annotations

import signal

import pytest

from harness.processes import send_signal
from harness.sandbox import WITH_TORCH, Sandbox
from harness.waiting import TIMEOUT, until

SCRIPT = """
import os, pathlib, signal, time
import reknit, torch
from torch.utils.data import DataLoader

KIND = os.environ["KIND"]
is_first = not os.path.exists("waiting")


class Data:
    position = 0

    def __len__(self):
        return 20

    def __getitem__(self, index):
        self.position += 1
        if is_first and os.path.exists("waiting"):
            if KIND == "failing":
                raise OSError("the storage is gone")
            if KIND == "hanging":
                signal.pause()
        return (self.position if KIND == "cursor" else index) + torch.rand(1)


def exit_with_position(*_):
    print(f"handled at position {data.position}", flush=True)
    os._exit(128 + signal.SIGTERM)


data = Data()
if KIND == "handler" and os.environ["RANK"] == "1":
    signal.signal(signal.SIGTERM, exit_with_position)
torch.distributed.init_process_group("gloo")
state = reknit.State(step=0, snapshot_every=1)
for batch in state.loop(DataLoader(data, shuffle=True, num_workers=2 * (KIND == "workers"))):
    state.step += 1
    torch.distributed.barrier()
    if state.step == 7:
        pathlib.Path("waiting").touch()
        while not os.path.exists("signaled"):
            time.sleep(0.01)
torch.distributed.destroy_process_group()
"""


@pytest.mark.parametrize(
    ("kind", "verdict"),
    [
        ("cursor", "resume differs: the next batch of rank 0 differs"),
        ("random", "resume verified"),
        ("workers", "resume verified"),
        ("handler", "resume verified"),
        ("failing", "batch contents and step results were not compared"),
        ("hanging", "batch contents and step results were not compared"),
    ],
)
def test_next_batch_is_compared_and_cannot_endanger_the_save(
    sandbox: Sandbox, kind: str, verdict: str
) -> None:
    command = "run", "--job=j", "--nproc-per-node=2", str(sandbox.script("train.py", SCRIPT))
    env = sandbox.env | WITH_TORCH | {"KIND": kind}
    first = sandbox.start(*command, env=env)
    until((sandbox.directory / "waiting").exists, "step 7", TIMEOUT)
    send_signal(signal.SIGTERM, *sandbox.processes())
    sandbox.open("signaled")
    assert first.wait() == 128 + signal.SIGTERM, first.shown
    assert "saved step 7 before stopping" in first.shown
    assert "Traceback" not in first.shown
    assert kind != "handler" or "handled at position 8" in first.shown

    second = sandbox.start(*command, env=env)
    assert second.wait() == (kind == "cursor"), second.shown
    assert "resuming after step 7" in second.shown
    assert verdict in second.shown
