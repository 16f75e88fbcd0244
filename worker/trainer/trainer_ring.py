"""The session of a framework's Trainer in a ring, from the call of the Trainer to its return."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from types import TracebackType
from typing import Any, Self

from torch.utils.data import BatchSampler

from reknit._utils.errors import UsageError
from reknit.events import TrainerOutput
from reknit.job.sampling.sample_order import require_positive
from reknit.worker.process import current_session
from reknit.worker.process.failure import Left
from reknit.worker.ring.gradients.accumulation import Accumulation
from reknit.worker.ring.gradients.buffers import MergeRules
from reknit.worker.ring.replica.restore import is_state_available, saved_micro_batch
from reknit.worker.ring.script.options import LoopOptions
from reknit.worker.ring.script.session import RingSession

from .data.live import LiveBatches
from .data.script_loader import ScriptLoader
from .trainer_loop import TrainerLoop


class TrainerRing:
    """A ring for a Trainer. Call `declare` and `start`, and then use `loop`."""

    loop: TrainerLoop

    def __init__(self, session: RingSession) -> None:
        self.context = session.context
        self.has_state = False  # Whether `start` has obtained the state of the run.
        self._session = session

    def __enter__(self) -> Self:
        """Return this ring."""
        return self

    def is_state_available(self) -> bool:
        """Return whether `start` will probably receive or restore a state."""
        return is_state_available(self._session.job)

    def declare(self, items: dict[str, Any], settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Add the Trainer's objects and settings to the ``State``, and return all its items."""
        self._session.tracked.further_settings = settings
        declared = self._session.tracked.items
        if taken := items.keys() & declared.declared:
            raise UsageError(
                f"the Trainer's integration declares {', '.join(sorted(taken))} itself",
                hint="remove these items from the State, or rename them if they are other objects",
            )
        for name, item in items.items():
            declared.assign(name, item, in_loop=False)
        return declared.values

    def start(
        self,
        loader: ScriptLoader,
        *,
        claims_main: bool,
        stops_early: bool,
        slots: int,
        seed: int,
        steps: int,
        done: int,
    ) -> None:
        """Wait until this worker has the run's state. `Ring.steps` describes the numbers.

        A Trainer that ``stops_early`` needs more audits, because its last step is not known.
        """
        # The size of a custom batch sampler's batches is only nominal, and 0.6.0 has saved another.
        is_nominal = type(loader.loader.batch_sampler) is not BatchSampler
        if is_nominal and (size := saved_micro_batch(self.context)):
            loader = dataclasses.replace(loader, batch_size=size)
        slots = self.context.slots or slots
        require_positive("steps", steps)
        batches = LiveBatches(loader, loader.schedule(slots, seed, steps))
        options = LoopOptions(
            averages=False,  # The Trainer scales each loss for the whole step.
            compares_objects=False,  # Its callbacks may differ by role.
            gathers_proposals=True,  # Its step has three exchanges.
            has_sparse_audits=not stops_early,  # Its attributes are transferred.
            reloads_after_start=True,  # See `TrainerLoop.undoing_changes`.
            ends_with_main=True,
            claims_main=claims_main,
        )
        session = self._session
        accumulation = Accumulation(slots, 1, None)
        loop = session.create_loop(batches, accumulation, MergeRules(), options, done=done)
        self.loop = TrainerLoop(loop, batches)
        self.loop.start(session.start_loop(loop, lambda _: self.loop.fence.enforce()))
        self.has_state = True

    @property
    def is_main_process(self) -> bool:
        """Whether this worker is the main process, as of its latest wait for the peers."""
        return self.loop.is_main_process

    def report_output(self, output: TrainerOutput) -> None:
        """Publish where the Trainer writes its result, if this worker is the main process."""
        if self.is_main_process:
            self._session.job.post(output)

    @property
    def is_leaving(self) -> bool:
        """Whether this worker has been asked to leave, for example by SIGTERM."""
        return self._session.leave_reason is not None

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leave the ring, unless the other workers wait for the end of this worker's script."""
        if self._session.loop is None:
            self._session.end(error)
        elif not self.loop.outlasts_training:
            self.loop.fence.close()  # The script's exception has yet to be printed.
            self._session.end(error)
        elif isinstance(error, Left):
            # This worker has become the main process in a step that the run has not completed. Its
            # next process runs the rest of the script.
            current_session.at_script_end.pop_all()
            raise Left(error.reason, os.EX_TEMPFAIL)
