"""What a run begins with, or begins again with, when no worker has its state.

The newest copy in a node's memory, else the newest checkpoint, else weights as built.
"""

from __future__ import annotations

import contextlib
import dataclasses
import sys
from collections.abc import Callable

from torch.optim.lr_scheduler import LRScheduler

from reknit.checkpoint import restore
from reknit.checkpoint.latest import candidates
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.manifest import Manifest
from reknit.events import CheckpointRestored
from reknit.runtime.errors import CheckpointError, ControlPlaneUnreachable, StateError, StoreUnreachable, UsageError
from reknit.sampling.sample_order import SampleSchedule, course_of
from reknit.worker.process import script_misuse
from reknit.worker.process.memory import Sealed
from reknit.worker.ring import events as ev
from reknit.worker.ring.driver import RingDriver
from reknit.worker.ring.ledger_queue import LedgerQueue
from reknit.worker.state import serialization
from reknit.worker.state.tracked import Tracked
from reknit.worker.training.gradient.flat_buffer import Flat

from . import initial_weights
from .memory_snapshots import MemorySnapshots

_PATIENCE = 3.0  # seconds in which an object store has to answer while others may have the state


class Origin:
    """Restores the newest state that verifies, if there is any, and says which.

    Args:
        recent: copies in this node's memory.
        restored: asks the job's log what a run went on from last.
    """

    def __init__(
        self,
        shared: RingDriver,
        tracked: Tracked,
        flat: Flat,
        course: SampleSchedule,
        *,
        recent: MemorySnapshots,
        restored: Callable[[], CheckpointRestored | None],
    ) -> None:
        self._recent = recent
        self._restored = restored
        self._shared = shared
        self._tracked = tracked
        self._flat = flat
        self._course = course
        self.script = b""  # The serialized position in a stream that came with the state, if any.
        self.done = 0  # steps in the state that the script has loaded by itself

    def restorable(self) -> int:
        """Steps in the newest state of this run (to resume: of its line) that this worker can restore, or -1.

        0 if the object store does not answer: if nobody has the state, it is waited for, and nobody begins afresh.
        """
        try:
            saved = self._newest_checkpoint()
        except StoreUnreachable:
            copy = self._newest_copy(None)
            return copy.step if copy is not None else 0
        if (copy := self._newest_copy(saved)) is not None:
            return copy.step
        return saved.step if saved is not None else -1

    def _newest_checkpoint(self) -> Manifest | None:
        context = self._shared.context
        if not context.checkpoint_dir:
            return None
        listed = list_checkpoints(context.checkpoint_dir, context.job, patience=_PATIENCE)
        mine = candidates(listed, run=context.run, resume=context.resume, after=context.resume_run)
        return next((item.manifest for item in mine if item.manifest is not None), None)

    def _newest_copy(self, saved: Manifest | None) -> Sealed | None:
        """The copy in this node's memory, if there is one of the run's own line, and no checkpoint is newer."""
        copy = self._recent.newest()
        if copy is None:
            return None
        try:
            last = self._restored()
        except ControlPlaneUnreachable:  # whether the run has gone on from elsewhere, nobody can tell
            return None
        if not counts(last, copy):
            return None
        newer = saved is not None and saved.run == copy.run and counts(last, saved) and saved.step > copy.step
        return None if newer else copy

    def restore(self, position: int, ledger: LedgerQueue) -> tuple[int, int]:
        """Take the newest state that verifies, or what this worker was built with (main thread).

        Gets the committed steps in the weights here, returns those in them now, and the result chain after them.

        Raises:
            CheckpointError: all checkpoints are bad, or the newest is of another course.
            StateError: there is none, and the weights here are not those that this worker was built with. Or there is
                one, and the script is in a step already: what it did at that step's begin belongs to another state.
        """
        context, shared = self._shared.context, self._shared
        if shared.state.training_step is not None and self.restorable() >= 0:
            raise StateError(
                f"nobody has the newest state of the run in a worker any more, and the script here is in step "
                f"{shared.state.training_step}, where no saved state can be taken up",
                hint="this worker is started anew, and the run goes on from the newest state that was saved",
            )
        found: restore.Restored | None = None
        skipped: tuple[str, ...] = ()
        done = 0 if position > 0 or shared.state.weights.corrupted else self.done
        saved = None
        with contextlib.suppress(StoreUnreachable):  # a copy in memory will do; without one the store is waited for
            saved = self._newest_checkpoint()
        copy = self._newest_copy(saved)
        if copy is not None and copy.step >= done:
            try:
                return self._restore_copy(ledger)
            except LookupError as error:
                skipped = (str(error),)
        if context.checkpoint_dir:
            where, after = context.checkpoint_dir, context.resume_run
            found, also = restore.newest_state(where, context.job, run=context.run, resume=context.resume, after=after)
            skipped += also
        if found is not None and self._place_of(found.manifest) < done:
            found = None
        if found is None and (position > 0 or shared.state.weights.corrupted):
            raise StateError(
                "nobody has the state of the run any more, and this worker's weights are not those that it began with",
                hint="it is started anew, and the run begins again; take checkpoints to lose less",
            )
        step, chain = done, 0
        if found is None and context.init_from:
            said = f"the script goes on from its own step {done}: {context.init_from} is not used"
            if not done:
                said = initial_weights.take(self._tracked, context.init_from, context.init_digest)
                self._flat.commit_buffers()
            print(f"reknit: {said}", file=sys.stderr, flush=True)  # noqa: T201 - the worker's log
        if found is not None:
            step, chain = self._place_of(found.manifest), found.manifest.chain
            serialization.load(self._tracked, found.layout, found.memory)
            self.script = found.script
            self._warn_if_schedule_is_outdated(found.manifest, step)
            self._flat.commit_buffers()
        # A restart from step 0 is published too, because it voids the steps that earlier generations have committed.
        restarted = shared.state.world is None or shared.state.generation > shared.state.world.first_generation
        if found is not None or done or restarted:
            shared.sink.post(
                CheckpointRestored(
                    run=context.run,
                    checkpoint=found.manifest.checkpoint if found is not None else "",
                    step=step,
                    worker=context.worker,
                    generation=shared.state.generation,
                    chain=chain,
                    skipped=skipped,
                    counted=found.manifest.step if found is not None and found.manifest.step != step else -1,
                )
            )
        shared.send(ev.StateRestored(step, chain))
        return step, chain

    def _warn_if_schedule_is_outdated(self, manifest: Manifest, step: int) -> None:
        """Warn if schedulers were restored from a run with another length or another batch size."""
        names = [name for name, value in self._tracked.others.items() if isinstance(value, LRScheduler)]
        saved_total = self._course.steps if manifest.terms is None else course_of(manifest.terms).steps
        if names and (manifest.step, saved_total) != (step, self._course.steps):
            script_misuse.tell(
                "outdated schedule",
                f"warning: the checkpoint was saved at step {manifest.step} of {saved_total}, and this run resumes at "
                f"step {step} of {self._course.steps}. load_state_dict() restored the saved position and settings "
                f"(such as T_max or total_steps) of {', '.join(names)}, so the schedule does not adapt to this run. "
                "To use another schedule, compute the learning rate from step.index, or start a new run with "
                "--init-from",
            )

    def _restore_copy(self, ledger: LedgerQueue) -> tuple[int, int]:
        """Take the copy in the node's memory; a LookupError says why it cannot be used."""
        context, shared = self._shared.context, self._shared
        copy, self.script, records = self._recent.load()
        self._flat.commit_buffers()
        ledger.merge(records)  # the last workers may not have come to tell them
        shared.sink.post(
            CheckpointRestored(
                run=context.run,
                checkpoint="",
                step=copy.step,
                worker=context.worker,
                generation=shared.state.generation,
                chain=copy.chain,
                memory=True,
            )
        )
        shared.send(ev.StateRestored(copy.step, copy.chain, saved=False))
        return copy.step, copy.chain

    def _place_of(self, manifest: Manifest) -> int:
        """The step of our course that begins with a checkpoint's state."""
        terms, course = manifest.terms, self._course
        try:
            # a checkpoint without terms is of a run whose log was lost: then all that is known is its seed
            earlier = course_of(terms) if terms is not None else dataclasses.replace(course, seed=manifest.seed)
            step = course.after(earlier, manifest.step)
        except UsageError as error:
            raise CheckpointError(
                f"checkpoint {manifest.checkpoint} (step {manifest.step}) cannot be gone on from: {error}",
                hint=error.hint,
            ) from error
        if step > course.steps:
            raise CheckpointError(
                f"checkpoint {manifest.checkpoint} has {manifest.step} steps, which is more than the {course.steps} of "
                f"{course.epochs} epochs here",
                hint="give ring.steps as many epochs as the whole run shall have, those that are done included",
            )
        return step


def counts(last: CheckpointRestored | None, state: Sealed | Manifest) -> bool:
    """True if a state of the run is of the line that it is on since it last went on from an older one.

    Its ledger was cut there: what earlier worlds had committed beyond is void.
    """
    return last is None or last.run != state.run or state.generation >= last.generation or state.step <= last.step
