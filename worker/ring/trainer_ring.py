"""What the integration of a framework's Trainer needs from a ring, besides its steps.

A Trainer differs from a hand-written loop in four ways. It scales each loss for the whole step, so
the gradients are summed. It needs all micro-batches of a step for that scale. Its main process
makes the decisions for all workers. And only the main process runs the script after the training.
"""

from __future__ import annotations

import collections
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from types import TracebackType
from typing import Any

import torch
from torch.utils.data import DataLoader

from reknit._utils.errors import UsageError
from reknit.worker.process import current_session
from reknit.worker.process.failure import Interrupted, Left
from reknit.worker.state.api import State

from .api import Ring, open_session
from .data.loader import LoaderBatches
from .restore import is_state_available
from .step import Step


class TrainerRing(Ring):
    """A ring whose steps are the optimizer steps of a Trainer.

    Call `start`, then `load_step` and `compute_step` for each step, and then `finish`.
    """

    def __init__(self, state: State) -> None:
        super().__init__(open_session(state))
        self.context = self._session.context
        self._step: Step | None = None

    def is_state_available(self) -> bool:
        """Return whether `start` will probably receive or restore a state."""
        return is_state_available(self._session.job)

    def declare(self, items: dict[str, Any]) -> Mapping[str, Any]:
        """Add the Trainer's objects to the ``State``, and return all its items."""
        declared = self._session.tracked.items
        if taken := items.keys() & declared.declared:
            raise UsageError(
                f"the Trainer's integration declares {', '.join(sorted(taken))} itself",
                hint="remove these items from the State, or rename them if they are other objects",
            )
        for name, item in items.items():
            declared.assign(name, item, in_loop=False)
        return declared.values

    def start(self, loader: DataLoader[Any], **schedule: Any) -> None:
        """Wait until this worker has the run's state. The arguments are those of `Ring.steps`."""
        self._steps = self.steps(loader, **schedule)
        assert self._session.loop is not None
        self._loop = loop = self._session.loop
        loop.core.gradients.averages = False
        loop.core.membership.ends_with_main = True
        self._step = next(self._steps, None)

    @property
    def is_main_process(self) -> bool:
        """Whether this worker is the main process, as of its latest wait for the peers."""
        return self._loop.core.is_main

    @property
    def is_leaving(self) -> bool:
        """Whether this worker has been asked to leave, for example by SIGTERM."""
        return self._session.leave_reason is not None

    def load_step(self) -> dict[int, Any]:
        """Start the next step, and return all its micro-batches by slot. Do not modify them.

        Raises:
            Interrupted: If the run has stopped before this step.
        """
        if self._step is not None and self._step.complete:
            self._step = next(self._steps, None)
        if self._step is None:  # The script's SIGINT handler has returned.
            raise Interrupted("the run was stopped")
        batches = self._loop.core.batches
        assert isinstance(batches, LoaderBatches)
        self._session.job.set_phase("evaluate")  # Loading has the same limit as a micro-batch.
        fetched = batches.fetch_all(self._step.index)
        batches.start(self._step.index)
        return {slot: each.batch for slot, each in enumerate(fetched) if each.size}

    def compute_step(self, compute: Callable[[int, Step], torch.Tensor]) -> Step:
        """Write the sum of all slots' gradients to ``.grad``, and return the complete step.

        ``compute`` is called for each slot of this worker. It runs the backward pass, and returns
        the loss. `Step.loss` is the mean of these losses.
        """
        loop = self._loop
        step = self._step
        assert step is not None
        for _ in step:
            slot, _ = loop.failure_context
            assert slot is not None
            assert loop.recorder is not None
            # With the weight of a full micro-batch, the ring does not scale the gradient.
            loop.recorder.add_loss(compute(slot, step), loop.core.batches.schedule.micro_batch)
        return step

    def after_backward(self) -> None:
        """Record the gradients, so that the user is warned if the slot modifies them later."""
        self._loop.checks.after_backward(self._session.job.step, None)

    def allow_long_pause(self) -> None:
        """Suspend the default of ``--stuck-after`` until this worker next waits or computes."""
        self._session.job.set_phase("trainer")

    def follow_main(self, key: str, decide: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return the main process's result of ``decide``. See `RingCore.follow_main`."""

        def decide_slowly() -> dict[str, Any]:
            self.allow_long_pause()
            return decide()

        result = self._loop.core.follow_main(key, decide_slowly)
        self.allow_long_pause()
        return result

    @contextmanager
    def undoing_changes(self) -> Iterator[None]:
        """Restore the declared state at the end of this context, from a copy in host memory.

        Raises:
            StateError: If the frozen base has changed, which is too large to copy.
        """
        replica = self._loop.core.replica
        pieces = collections.deque[bytes]()
        base = replica.held_tensors(only_base=True) if replica.base else {}
        replica.send_state(lambda piece: pieces.append(bytes(piece)), base)
        yield
        replica.load_state(pieces.popleft, base, compare=False)

    def finish(self) -> None:
        """Save the final state, and return only on the main process or on its successor.

        Raises:
            Left: On the other workers, once the script of the main process has ended.
            Interrupted: If all workers must leave, so that the rest of the script has no time.
        """
        loop = self._loop
        core = loop.core
        if core.position.is_at_end and next(self._steps, None) is not None:
            raise Left("the run was rolled back after its last step", os.EX_TEMPFAIL)
        loop.leave()  # This ends the run if a callback has stopped the training.
        if core.position.is_interrupted:
            raise Interrupted("the run was stopped")
        if not core.membership.has_finished:
            raise core.membership.error or Left("the run continues without this worker")
        loop.checks.close()
        core.batches.close()
        if loop.file_server:  # The main process exits without closing its loop.
            loop.file_server.close()
        self.allow_long_pause()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leave the ring, unless the other workers wait for the end of this worker's script."""
        loop = self._session.loop
        if not loop or not loop.core.membership.has_finished or loop.core.position.is_interrupted:
            super().__exit__(kind, error, trace)
        elif isinstance(error, Left):
            # This worker has become the main process in a step that the run has not completed. Its
            # next process runs the rest of the script.
            current_session.at_script_end.pop_all()
            raise Left(error.reason, os.EX_TEMPFAIL)
