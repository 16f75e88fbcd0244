"""The monitor names a slow rank of an unchanged script."""

from __future__ import annotations

from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT, until

SCRIPT = """
import os, time
import torch, torch.distributed as dist

def load_batch():
    time.sleep(0.2 if dist.get_rank() == 1 else 0.1)

dist.init_process_group("gloo")
finish = torch.zeros(1)
while not finish.item():
    load_batch()
    finish = torch.tensor([float(os.path.exists("finish"))])
    dist.all_reduce(finish)
dist.destroy_process_group()
"""


def test_slow_rank_is_named_with_its_node_and_stack(sandbox: Sandbox) -> None:
    script = str(sandbox.script("train.py", SCRIPT))
    node = sandbox.start("run", "--job", "slow", "--node", "a", "--nproc-per-node", "3", script)
    until(lambda: "in load_batch" in node.shown, "the stack of the slow rank", TIMEOUT + 60)
    assert "straggler: rank 1 on a is slow" in node.shown
    (alert,) = (
        alert
        for alert in sandbox.json("status", "--job", "slow")["alerts"]
        if alert["alert"] == "straggler"
    )
    assert "also slow" not in alert["reason"]
    sandbox.open("finish")
    assert node.wait(TIMEOUT) == 0, node.shown
    sandbox.assert_no_processes()
