"""What a joining worker does before it registers, while the ring still trains without it.

No timeout applies yet, as in the script's own setup. All of this is optional: a worker that has not
prepared does the same work while the ring waits.
"""

from __future__ import annotations

import functools
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from reknit._utils.errors import ReknitError
from reknit.events import StepsCommitted, WorkerLeaving, WorldChanged

if TYPE_CHECKING:
    from .core import RingCore
    from .job.job import E, Job

_CHECK_INTERVAL = 1.0  # Seconds between checks whether the ring still trains.
_ROUNDS = 2  # The second one draws the epochs that the ring has completed during the first.


def is_ring_training(job: Job) -> bool:
    """Return whether other workers of the run are training."""
    return job.bus is not None and _current_step(job) is not None


def prepare_join(core: RingCore) -> None:
    """Draw the sampler's earlier epochs, and allocate memory, for a ring that is training."""
    job = core.job
    leaving = _latest(job, WorkerLeaving)
    # The previous process may have restarted because its draws were wrong.
    if not (leaving and leaving.restarts and leaving.worker == job.worker):
        _draw_earlier_epochs(core)
    with suppress(MemoryError):
        core.gradients.reserve_buffers()
    core.state.replica.reserve_memory()


def _draw_earlier_epochs(core: RingCore) -> None:
    restart = functools.partial(core.membership.leave_now, restarts=True)
    for _ in range(_ROUNDS):
        if (step := _current_step(core.job)) is None:
            return
        checked_at = time.monotonic()
        with closing(core.state.batches.prepare(step, restart)) as epochs:
            for _ in epochs:
                if core.membership.leave_reason:
                    return
                if time.monotonic() - checked_at >= _CHECK_INTERVAL:
                    if _current_step(core.job) is None:  # The job may be waiting for this worker.
                        return
                    checked_at = time.monotonic()


def _current_step(job: Job) -> int | None:
    """Return a recent step of the run, or None unless other workers are training."""
    run = job.context.run
    world = _latest(job, WorldChanged)
    if not world or world.run != run or world.status != "running":
        return None
    if all(member.worker == job.worker for member in world.members):
        return None
    steps = _latest(job, StepsCommitted)
    return steps.last if steps and steps.run == run else None


def _latest(job: Job, kind: type[E]) -> E | None:
    try:
        return job.latest(kind)
    except ReknitError:  # The registration reports a lasting problem with the broker.
        return None
