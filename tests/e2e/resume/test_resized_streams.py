"""A stream keeps its position at a resize, or the job keeps its size until the epoch ends."""

from __future__ import annotations

import signal

from harness.events import job_events
from harness.job import reknit_run
from harness.sandbox import WITHOUT_OPTIMIZER, Command, Sandbox
from support.framework_jobs import run_source

_SETUP = """
import os, signal, time
import torch, torch.distributed as dist
import reknit

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()

def gather(sample):
    samples = [None] * size
    dist.all_gather_object(samples, sample)
    return samples
"""

_GLOBAL_POSITION = """
class Stream:
    position = 0

    def __iter__(self):
        while self.position < 60:
            self.position += size
            yield self.position - size + rank

    def state_dict(self):
        return {"position": self.position, "offset": rank * int(os.environ["OFFSET"])}

    def load_state_dict(self, saved):
        self.position = saved["position"]

state = reknit.State(seen=[], snapshot_every=1)
for sample in state.loop(Stream(), resizable=eval(os.environ["RESIZABLE"])):
    state.seen += gather(sample)
    if rank == 0 and len(state.seen) in (12, 36):
        os.kill(os.getpid(), signal.SIGTERM)
assert state.seen == list(range(60)), state.seen
dist.destroy_process_group()
"""

_COUNTER_PER_RANK = """
class Stream:
    # As in many libraries, the position remains the end of an epoch until the next epoch starts.
    count = 0
    is_loaded = False

    def __iter__(self):
        self.count *= self.is_loaded
        self.is_loaded = False
        while not any(gather(os.path.exists(f"end-{epoch}"))):
            self.count += 1
            yield (self.count - 1) * size + rank

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, saved):
        self.count, self.is_loaded = saved["count"], True

stream = Stream()
state = reknit.State(seen=[[], []], stream=stream, snapshot_every=5)
for epoch in state.loop(range(2)):
    for step, sample in enumerate(state.loop(stream)):
        assert size == epoch + 1
        state.seen[epoch] += gather(sample)
        if step == 12:
            print(f"training in epoch {epoch}", flush=True)
        time.sleep(0.1)
assert all(seen and seen == list(range(len(seen))) for seen in state.seen), state.seen
dist.destroy_process_group()
"""


def test_requeue_at_another_size_needs_a_true_declaration(sandbox: Sandbox) -> None:
    def run(ranks: int, resizable: object, *, code: int = 1, offset: int = 0) -> str:
        launcher = reknit_run(ranks, "--job", "stream", "--max-restarts", "0")
        variables = WITHOUT_OPTIMIZER | {"RESIZABLE": repr(resizable), "OFFSET": str(offset)}
        return run_source(
            sandbox, launcher, _SETUP + _GLOBAL_POSITION, "train", code=code, **variables
        ).shown

    assert "differs between the ranks" in run(2, resizable=True, offset=1)
    assert "saved step 6" in run(2, resizable=False)
    declared = run(3, resizable=True)
    assert "saved step 14" in declared
    assert "discarding" not in declared
    assert "may repeat some samples" in run(1, "approximate", code=0)


def test_node_joins_between_epochs_and_lost_node_is_awaited(sandbox: Sandbox) -> None:
    script = sandbox.script("train.py", _SETUP + _COUNTER_PER_RANK)

    def start(node: str) -> Command:
        flags = "--job", "stream", "--nnodes", "1:2", "--node", node, "--last-call", "0"
        return sandbox.start("run", *flags, str(script), env=sandbox.env | WITHOUT_OPTIMIZER)

    first = start("a")
    first.until("training in epoch 0")
    events = job_events(sandbox, "stream", follow=True)
    second = start("b")
    first.until("the job keeps world size 1")
    sandbox.open("end-0")
    second.until("training in epoch 1")

    second.signal(signal.SIGKILL)
    events.wait_for("worker.failed", worker="b-0")
    third = start("c")
    third.until("training in epoch 1")
    sandbox.open("end-1")
    assert first.wait() == 0, first.shown
    assert third.wait() == 0, third.shown
    assert first.shown.count("resuming after step") == 2, first.shown
    assert "AssertionError" not in first.shown
