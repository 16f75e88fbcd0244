"""This worker's replica of the run's state: results are applied to it; it is loaded, restored, copied and compared.

All of it on the main thread, between two slots.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import NoReturn, TypeAlias

import torch

from reknit.checkpoint.manifest import last_checkpoint_id, measured_checkpoint_id
from reknit.checkpoint.tensor_layout import Layout
from reknit.events import CheckpointRestored, Range, WorkerCaughtUp
from reknit.runtime import _torch_compat
from reknit.runtime.errors import RefusedByJob, StateError
from reknit.worker.collective.step_agreement import Committed
from reknit.worker.data.batches import Batches
from reknit.worker.ring import events as ev
from reknit.worker.ring.driver import RingDriver
from reknit.worker.ring.ledger_queue import LedgerQueue
from reknit.worker.ring.tasks import Result, StateCopy
from reknit.worker.state import serialization
from reknit.worker.state.difference import differences
from reknit.worker.state.digest import OptimizerDigest, WeightsDigest
from reknit.worker.state.serializability_check import Inspection
from reknit.worker.state.tracked import Tracked

from .checkpoint.first_state import Origin
from .checkpoint.main_thread_copies import Saving
from .flip_bit import Chaos
from .gradient.flat_buffer import Flat, Summary
from .gradient.sum_over_rounds import GradientSum

OTHERWISE = 2
"""How often a worker's script may change the weights otherwise than the others' until the worker is put out."""
SHARED = (
    "what a script does after the loop over the micro-batches must follow from what all workers share: step.loss, "
    "step.metrics, tracked state; not from a clock, a file, ring.id or a loss of its own"
)
_Versions: TypeAlias = tuple[dict[int, int], dict[int, int]]
"""Of parameters and of buffers: id -> how often it was changed."""


class Replica:
    """The tracked objects as the state of a run.

    Attributes:
        position, chain: committed steps in the weights, and the result chain after them.
    """

    def __init__(
        self,
        shared: RingDriver,
        tracked: Tracked,
        batches: Batches,
        flat: Flat,
        *,
        chaos: Chaos,
        say: Callable[[str], None],
        script: Callable[[], bytes],  # Returns the serialized position in a stream.
        ledger: Callable[[], LedgerQueue],  # what is known of committed steps
        restored: Callable[[], CheckpointRestored | None],  # what the job's log says last of that
    ) -> None:
        self.position = self.chain = 0
        self._batches = batches
        self._tracked = tracked
        self._shared = shared
        self._flat = flat
        self._chaos = chaos
        self._blamed = 0
        self._apart: list[str] = []
        self._learned_at: float | None = None
        self._last: Committed | None = None
        self.inspection = Inspection(tracked, say)  # looks whether the state can travel
        self._form = (0, 0)
        self._entered = -1
        self._counted: _Versions = {}, {}
        self._changes_early = False  # the script changes weights before its loop over the micro-batches
        self._weights = WeightsDigest((), (), lambda: [tensor for _, tensor in flat.buffers.committed], self._members)
        self._weights.renew()
        self._optimizers = OptimizerDigest(tracked)
        digests = (self._weights, self._optimizers) if shared.context.verify_weights else None
        # copies it, for checkpoints and learners
        self.saving = Saving(shared, tracked, digests, script, lambda: ledger().export())
        # what the run begins with if nobody has its state
        self.origin = Origin(shared, tracked, flat, batches.course, recent=self.saving.recent, restored=restored)

    def begin(self, step: int) -> None:
        """The state before `step` is in place and `step` is being run."""
        shared = self._shared
        self.inspection.look()
        self.saving.begin(step)
        last = self._last_committed()
        if last is not None and step == self.position != self.saving.taken_at and self._learned_at is None:
            self.saving.recent.begin(step, last)
        copies = self.saving.copies(step)
        if copies and self._changes_early:
            self.saving.wait()
        self._counted = self._count() if copies else ({}, {})
        shared.send(ev.StepStarted(step))
        if self._learned_at is not None and step >= shared.state.step:
            seconds, self._learned_at = time.monotonic() - self._learned_at, None
            shared.sink.post(
                WorkerCaughtUp(
                    worker=shared.worker,
                    incarnation=shared.state.incarnation,
                    generation=max(shared.state.generation, shared.state.world.generation if shared.state.world else 0),
                    step=step,
                    seconds=seconds,
                )
            )

    def enter(self, step: int) -> None:
        """The script has come to the loop over the micro-batches, or is done with the last step.

        It may have changed buffers since the last step (an average's counter, say), or replaced layers.
        """
        if step == self._entered:
            return  # it begins the loop anew, and may have begun a micro-batch
        self._entered = step
        self._flat.commit_buffers()
        self._tracked.settings.before_micro_batches()
        # (of a state that was measured since nothing was counted: the digests of all tell whether it is the run's)
        if self.saving.copies(step) and self._counted[0] and self._counted != (now := self._count()):
            before = self._counted[0]
            torn = not self._changes_early and any(before.get(key, new) != new for key, new in now[0].items())
            self._changes_early |= torn
            self.saving.changed(step, torn=torn)

    def _count(self) -> _Versions:
        named = self._tracked.parameters(), self._tracked.buffers()
        parameters, buffers = (
            {id(tensor): _torch_compat.tensor_version(tensor) for _, tensor in some} for some in named
        )
        return parameters, buffers

    def apply(self, step: int, result: Result, rounds: GradientSum | None = None) -> Summary:
        """Put the step's gradients and buffers in place, for the script's optimizer to step; `rounds`: see `Flat`."""
        batches = self._batches
        self._tracked.settings.after_micro_batches()
        self.saving.wait()
        self._fit(step, result)
        self._chaos.before_apply(step, result.buffer[: self._flat.shape.sections[0].gradients or None])
        summary = self._flat.apply(
            result.buffer,
            samples=batches.count(step),
            micro_batch=batches.course.micro_batch,
            used=batches.course.used(step),
            rounds=rounds,
        )
        self.saving.compared(step, result.of.settled.weights, result.of.settled.state)
        self.saving.agreed(result.of)
        self.position, self.chain = step + 1, result.of.chain
        self._last = result.of
        return summary

    def measured(self, *, begun: bool) -> None:
        """The state was measured by what the best checkpoint is kept by; `begun`: the next step has begun."""
        last = self._last_committed()
        if last is not None and self.position < self._shared.state.total:  # the run's last state is saved anyway
            checkpoint = measured_checkpoint_id(self._shared.context.run, self.position, last.generation)
            self.saving.take_measured(last, checkpoint, now=begun)
            self.saving.wait()  # the script may change weights before its loop

    @property
    def owners(self) -> tuple[Range, ...]:
        """Who has computed the step that was applied here last; empty before the first."""
        return () if self._last is None else self._last.owners

    def _last_committed(self) -> Committed | None:
        """The step after which this state is, None if it was not applied here."""
        last = self._last
        return last if last is not None and (last.step + 1, last.chain) == (self.position, self.chain) else None

    def end(self, within: float) -> None:
        """All have the run's last state, and equal ones: it is saved, so that the run can go on with more epochs.

        Args:
            within: seconds to finish what is to be written.
        """
        total, saving, weights = self._shared.state.total, self.saving, self._shared.state.weights
        self._flat.restore_buffers()  # a micro-batch of a step that was never committed may have changed them
        last = self._last if self._last is not None and self._last.step + 1 == self.position == total else None
        own = last_checkpoint_id(self._shared.context.run, total, last.generation) if last is not None else ""
        offline = last is not None and last.settled.offline
        if last is not None and not offline and saving.taken_at != total:
            saving.take_last(last, own)
        saving.wait()
        saving.compared(total, weights.digest_of(total), weights.state)
        if not offline and not self._until_saved() and last is not None and saving.taken != own:
            # one that was asked for some steps ahead is given up for a run that stops, perhaps after it was taken
            saving.take_last(last, own)
            saving.wait()
            saving.compared(total, weights.digest_of(total), weights.state)
            self._until_saved()
        if (
            last is not None
            and (offline or self._shared.sink.offline)
            and self._shared.state.leave_checkpoint.saved < total
        ):
            saving.save_last_offline(last, weights.digest_of(total), weights.state, within)
        saving.close(within)

    def _members(self) -> tuple[list[tuple[str, torch.nn.Parameter]], list[str]] | None:
        """Names of what is compared, and the parameters, if modules or buffers have come or gone."""
        form = self._tracked.structure(), self._flat.buffers.version
        if form == self._form:
            return None
        self._form = form
        return self._tracked.parameters(), [name for name, _ in self._flat.buffers.committed]

    def _fit(self, step: int, result: Result) -> None:
        """Others may train what is frozen here: this worker has joined since, or computes nothing."""
        try:
            self._flat.fit(result.shape)
        except StateError as error:
            self._refuse(f"result of step {step}: {error}", error)

    def _refuse(self, why: str, error: StateError) -> NoReturn:
        self._shared.publish_refusal(f"{why} ({error.hint})" if error.hint else why)
        raise RefusedByJob(why, hint=error.hint) from error

    def _until_saved(self) -> bool:
        """Nobody goes before the last checkpoint is on disk: who is left may have to write for one that is killed.

        Returns:
            False if the service has given it up, and another one may be had.
        """
        shared, checkpoint = self._shared, self.saving.taken
        with shared.lock:
            shared.send(ev.FinalCheckpointTaken(checkpoint))
            while (
                self.saving.taken_at == shared.state.total and shared.state.leave_checkpoint.saved < shared.state.total
            ):
                if shared.state.leave_checkpoint.was_cancelled(checkpoint):
                    return False
                left = shared.state.leave_checkpoint.remaining(time.monotonic())
                if left <= 0 or shared.sink.offline:
                    break
                shared.wait(min(left, 0.25))
        return True

    def load(self, copy: StateCopy, ledger: LedgerQueue, changing: str = "") -> None:
        """Take over the state that a peer has sent, and the ledger records that came with it.

        Args:
            changing: what the script keeps that changes from step to step and is not tracked, in words.

        Raises:
            RefusedByJob: it does not fit what this worker's script has made; names the first difference. Or the script
                has changed the weights otherwise than the others' again.
        """
        self.saving.wait()
        layout = Layout.decode(copy.layout)
        if self._shared.state.weights.script_mismatches:
            self._blame_script(copy.step, layout, changing)
        try:
            serialization.load(self._tracked, layout, copy.memory)
        except StateError as error:
            self._refuse(f"the run's state before step {copy.step} does not fit this worker's: {error}", error)
        self._flat.commit_buffers()
        self.saving.forget()
        ledger.merge(copy.ledger)
        self._learned_at = time.monotonic()
        self.position, self.chain = copy.step, copy.chain
        self._shared.send(ev.StateLoaded(copy.step))

    def put_back(self, copy: StateCopy) -> None:
        """Load a state once more: the script has changed it since, where it had been changed already."""
        self.saving.wait()
        serialization.load(self._tracked, Layout.decode(copy.layout), copy.memory)
        self._flat.commit_buffers()

    def _blame_script(self, step: int, layout: Layout, changing: str) -> None:
        """Say what differs besides the weights; once may be an accident of the script's, twice it would go on so."""
        weights = self._shared.state.weights
        if weights.script_mismatches == self._blamed:
            return
        self._blamed = weights.script_mismatches
        apart = differences(self._tracked, layout)
        if step != self.position:  # a schedule goes on meanwhile, and counts do
            later = f", {step - self.position} step{'s' * (step - self.position > 1)} later"
            apart = [f"{one}{later}" for one in apart if ".param_groups." in one]
        self._apart = apart[:3] or self._apart
        found = [*self._apart]
        found += [f"it keeps what is not tracked, and changes: {changing}"] if changing else []
        why = (
            f"the script of {self._shared.worker} has changed the weights otherwise than the others' in step "
            f"{self.position - 1}" + "".join(f"; {one}" for one in found)
        )
        if self._blamed < OTHERWISE:
            print(f"reknit: {why}. Again, and this worker is put out; {SHARED}", file=sys.stderr, flush=True)  # noqa: T201 - the worker's log
            return
        why = f"{why}; it was not the first time"
        self._shared.publish_refusal(f"{why} ({SHARED})")
        raise RefusedByJob(why, hint=SHARED)

    def left_behind(self) -> None:
        """The run went on without us, and results of it will be applied until we have caught up."""
        self._learned_at = time.monotonic()

    def restore(self, ledger: LedgerQueue) -> None:
        """Nobody has the run's state: see `Origin.restore`."""
        self.position, self.chain = self.origin.restore(self.position, ledger)

    def copy_for_learners(self, step: int, ledger: LedgerQueue, script: Callable[[], bytes]) -> None:
        """Copy the state before `step` for those that wait for it; `script` returns the position in a stream."""
        self._flat.restore_buffers()
        self.saving.copy_for_learners(step, self.chain, self._shared.state.generation, ledger.export(), script)

    def verify(self, step: int) -> None:
        """Take the digest of the weights that a step was computed with; after the last step, of all the state."""
        self._weights.renew()
        digest = self._weights.take()
        wanted = step in (self._shared.state.total, self.saving.taken_at)
        self._shared.send(
            ev.DigestComputed(
                step,
                digest,
                state=self._state_digest() if wanted else 0,
                sketch=self._weights.sketch(),
            )
        )

    def _state_digest(self) -> int:
        began = time.thread_time()
        try:
            return self._optimizers.take()
        except StateError:  # said already, by name; it is the same everywhere, so nobody tells a digest
            return 0
        finally:
            self.saving.stall += time.thread_time() - began

    def digest(self) -> int:
        """Digest of all that is tracked, as it is now."""
        return serialization.digest(self._tracked)

    def last_digest(self) -> int:
        """The same at the end of a run, when nothing need travel any more: optimizers that cannot are left out."""
        try:
            return serialization.digest(self._tracked)
        except StateError:
            return serialization.digest(self._tracked, optimizers=False)
