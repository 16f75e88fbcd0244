"""Lets a training script observe or influence reknit beyond the public API.

A `Sandbox` puts this directory on the PYTHONPATH. Each function imports only what it needs, because
some scripts run without torch.
"""

from __future__ import annotations

import os
import select
from pathlib import Path
from typing import Any


def wait_for_stop_request() -> None:
    """Block until the agent requests a stop, and leave the request for reknit to read."""
    from reknit.worker.process.agent_channel import to_agent

    select.select([to_agent()], [], [])


def has_checkpoint(directory: str) -> bool:
    return any(Path(directory).rglob("manifest.json"))


def limit_storage_outages(seconds: float) -> None:
    """Set how long the final checkpoint waits for storage that fails."""
    from reknit.worker.state.checkpoints import committer, rank_checkpoints

    assert seconds < committer.OUTAGE_TIMEOUT
    committer.OUTAGE_TIMEOUT = rank_checkpoints.OUTAGE_TIMEOUT = seconds


def finish_lazy_imports() -> None:
    """Import the modules that the first `State.loop` would import."""
    import reknit.worker.restart.loops.nested_loops  # noqa: F401


def last_logged_step(metric: str) -> int | None:
    from reknit.worker.process.metrics import recorder

    return recorder.latest()[metric].step


def last_logged_value(metric: str) -> float:
    from reknit.worker.process.metrics import recorder

    return recorder.latest()[metric].value


def require_world_size_to_divide(batch_size: int) -> None:
    from reknit.events import UsableSizes
    from reknit.worker.process import agent_channel

    sizes = UsableSizes.divisors_of(batch_size, f"the batch has {batch_size} samples")
    agent_channel.restrict_sizes("batch", sizes, world_size=int(os.environ["WORLD_SIZE"]))


def report_inexact_resume(step: int) -> None:
    from reknit.config.child_process_env import WORKER, WorkerContext, from_env
    from reknit.events import ResumeChecked
    from reknit.worker.process import agent_channel

    run = from_env(WORKER, WorkerContext).run
    verdict = ResumeChecked(run, 1, step, "verified", "")
    later_finding = ResumeChecked(run, 1, step, "differs", "the weights differ", severity=5)
    for event in (verdict, later_finding):
        agent_channel.send(agent_channel.to_agent(), agent_channel.ResumeCompared(event))


def sees_pending_gradients(engine: Any) -> bool:
    """Return whether reknit finds gradients that a DeepSpeed engine has not applied yet."""
    from reknit.worker.state.items import _compat

    return _compat.has_gradients(engine)


def assert_shard_is_located_on(rank: int, dtensor: Any) -> None:
    """Check that a restore would look for the local shard, unless it is empty, on this rank."""
    from reknit.worker.state.tensors import dtensors

    own = dtensors.own_block(dtensor)
    if own.numel:
        assert dtensors.expected_holders(dtensors.shard_grid(dtensor), dtensor.shape, own) == [rank]


def use_normal_priority() -> None:
    """Keep a joining worker from yielding the CPU to the other tests."""
    from reknit.worker.process import cpu_priority

    cpu_priority.restore()
