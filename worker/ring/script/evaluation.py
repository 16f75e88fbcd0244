"""Implements ``Ring.evaluate``, whose result is independent of the number of workers.

Each micro-batch has its own seed, so its metrics are the same on any worker. `between_steps.share`
divides the micro-batches, whose metrics are then added in order.
"""

from __future__ import annotations

import collections
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import torch
import xxhash

from reknit._compat import stdlib_internals
from reknit._utils.errors import UsageError
from reknit.events import EvaluationFinished, Event, JobSubmitted, WorkerFailed
from reknit.worker.device.generators import seed_all
from reknit.worker.process.script_misuse import warn_once
from reknit.worker.ring.agreement import Sums, ordered_means
from reknit.worker.ring.between_steps import share
from reknit.worker.ring.data.batches import Collate, load_samples
from reknit.worker.ring.data.inputs import length_of
from reknit.worker.ring.gradients.buffers import preserve_buffers_and_rng

from .step import split_metric, to_float

if TYPE_CHECKING:
    from .loop import StepLoop

_PUBLISHERS = 2  # The number of workers that publish a result, in case one of them fails.
_WATCH_INTERVAL = 0.5
_FLUSH_TIMEOUT = 3.0


class Evaluator:
    """Runs the script's evaluations, and limits their waits after the last step."""

    def __init__(self, loop: StepLoop) -> None:
        self._loop = loop
        self._job = loop.core.job
        self._key = ""
        self._finished_by_peers = collections.deque[str](maxlen=100)
        self._stuck_after = math.inf
        if self._job.bus is not None:
            self._job.bus.every(_WATCH_INTERVAL, self._watch)

    def evaluate(
        self,
        dataset: Any,
        measure: Callable[[Any], Any],
        *,
        micro_batch: int,
        name: str,
        collate: Collate | None,
    ) -> dict[str, float]:
        """Evaluate a dataset together with the peers, and publish the means."""
        loop = self._loop
        core = loop.core
        job = self._job
        step = core.position.step
        samples = length_of(dataset, "ring.evaluate")
        if micro_batch < 1:
            raise UsageError(
                f"micro_batch must be at least 1, got {micro_batch}",
                hint="set micro_batch to the number of samples to evaluate at a time",
            )

        point, number = loop.count_call(name)
        call = f"{name}/{number}"
        self._key = f"{point}/{call}/{core.position.chain:016x}/{samples}/{micro_batch}"

        def score(batch: int) -> Sums:
            if core.membership.error is not None:
                raise core.membership.error
            ids = range(batch * micro_batch, min((batch + 1) * micro_batch, samples))
            job.set_phase("evaluate")
            loop.failure_context = None, tuple(ids)
            seed = f"evaluation/{core.state.batches.schedule.seed}/{call}/{step}/{batch}"
            seed_all(xxhash.xxh3_64_intdigest(seed.encode()) >> 1)
            fetched = load_samples(dataset, ids, collate)
            return _to_sums(measure(fetched.batch), fetched.size) if fetched.size else {}

        started = time.monotonic()
        try:
            with preserve_buffers_and_rng(loop.tracked), torch.no_grad():
                scores = share(core, self._key, math.ceil(samples / micro_batch), score)
        finally:
            job.set_phase("finish" if core.membership.has_finished else "user")
        loop.failure_context = None, ()
        means = ordered_means(scores)
        if core.membership.is_broken_permanently and not loop.is_main_process:
            warn_once(
                "broken after the last step",
                "the ring broke after the last step. If the main process has died, its node fails, "
                "and the same command repeats the code after the training",
            )

        is_publisher = job.is_among(core.membership.members[:_PUBLISHERS])
        if job.bus is not None and is_publisher and self._key not in self._finished_by_peers:
            event = EvaluationFinished(
                run=job.context.run,
                evaluation=self._key,
                step=step,
                worker=job.worker,
                name=name,
                means=dict(means),
                samples=samples,
                seconds=time.monotonic() - started,
            )
            # The ID is sent in a header, and the key can contain any character.
            digest = xxhash.xxh3_128_hexdigest(self._key.encode())
            job.bus.post(job.context.job, event, id=f"finished/{event.run}/{digest}")
        return means

    def on_event(self, event: Event) -> None:
        """Store an event of the job, on the bus thread."""
        if isinstance(event, JobSubmitted):
            self._stuck_after = event.ring_stuck_after or math.inf
        elif isinstance(event, EvaluationFinished):
            self._finished_by_peers.append(event.evaluation)

    def _watch(self) -> None:
        """Handle a hang after the last step, when the membership service no longer does."""
        job = self._job
        membership = self._loop.core.membership
        if not membership.has_finished or time.monotonic() - job.phase_since < self._stuck_after:
            return
        if job.phase == "reduce":
            membership.abort()  # This worker evaluates the rest alone.
        elif job.phase == "evaluate" and self._key in self._finished_by_peers:
            self._finished_by_peers.clear()
            threading.Thread(target=self._exit_after_hang, name="hang", daemon=True).start()

    def _exit_after_hang(self) -> None:
        job = self._job
        assert job.bus is not None
        reason = (
            "ring.evaluate is stuck after the last step: a micro-batch has taken more than "
            f"{self._stuck_after:g} s, and the other workers have already finished it"
        )
        frames = stdlib_internals.thread_stack(threading.main_thread().ident or 0)
        stack = "".join(traceback.StackSummary.extract(reversed(frames)).format())
        heading = "Traceback of the main thread (most recent call last):"
        print(f"{heading}\n{stack}reknit: {reason}", file=sys.stderr, flush=True)  # noqa: T201
        job.announce(WorkerFailed, error=reason, traceback=stack + reason, step=job.committed)
        job.bus.close(_FLUSH_TIMEOUT)
        os._exit(1)


def _to_sums(measured: Any, samples: int) -> Sums:
    if not isinstance(measured, Mapping):
        raise UsageError(
            f"the evaluation function returned a {type(measured).__name__}, expected a dict",
            hint='return the means over the micro-batch: {"accuracy": 0.5}',
        )
    sums = {}
    for name, metric in measured.items():
        if not isinstance(name, str):
            raise UsageError(
                f"the evaluation function returned the key {name!r}, which is not a string"
            )
        value, *count = (to_float(name, part) for part in split_metric(name, metric))
        sums[name] = (value, count[0]) if count else (value * samples, float(samples))
    return sums
