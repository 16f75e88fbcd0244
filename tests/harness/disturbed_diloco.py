"""Runs the unchanged examples/diloco.py, and disturbs it as the files in the directory request.

    hold-ROUND[-WORKER]     All workers, or one, wait in a slot of this round while the file exists.
    held-ROUND-WORKER       The script creates this file when a worker starts to wait.
    kill-slot-ROUND-WORKER  The worker dies after its second inner step of this round.
    kill-sum-ROUND-WORKER   The worker dies when it has sent a first chunk of this round's sum.
    kill-join-WORKER        The worker dies when it has received a first piece of the state.

A worker deletes its `kill` file before it dies. Each sum and each received state is recorded with
its duration in timings.jsonl.
"""

import json
import os
import runpy
import signal
import time
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from reknit.network.links.ring_links import RingLinks
from reknit.worker.ring.replica.replica import Replica
from reknit.worker.ring.transports import tcp

example = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "diloco.py"))
inner_steps = example["parse_args"]().inner_steps
worker = json.loads(os.environ["REKNIT_WORKER"])["worker"]


def die_if_requested(place):
    request = Path(f"kill-{place}-{worker}")
    if request.exists():
        request.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def timed(what, function, *args, **kwargs):
    started_at = time.monotonic()
    result = function(*args, **kwargs)
    with Path("timings.jsonl").open("a") as file:
        print(json.dumps({"what": what, "seconds": time.monotonic() - started_at}), file=file)
    return result


def after_step(optimizer, *_):
    if not isinstance(optimizer, torch.optim.AdamW):
        return
    steps = int(next(iter(optimizer.state.values()))["step"])
    index, inner_step = divmod(steps - 1, inner_steps)
    if inner_step == 1:
        die_if_requested(f"slot-{index}")
    while Path(f"hold-{index}").exists() or Path(f"hold-{index}-{worker}").exists():
        Path(f"held-{index}-{worker}").touch()
        time.sleep(0.05)


def ordered_sum(links, work, *args, original=tcp.ordered_sum):
    def write(view):
        RingLinks.write(links, view)
        if Path(f"kill-sum-{work.step}-{worker}").exists():
            links.flush()
            die_if_requested(f"sum-{work.step}")

    links.write = write
    try:
        return timed("sum", original, links, work, *args)
    finally:
        del links.write


def load_state(self, receive, *args, original=Replica.load_state, **kwargs):
    def receive_piece():
        piece = receive()
        die_if_requested("join")
        return piece

    return timed("join", original, self, receive_piece, *args, **kwargs)


register_optimizer_step_post_hook(after_step)
tcp.ordered_sum = ordered_sum
Replica.load_state = load_state
example["main"]()
