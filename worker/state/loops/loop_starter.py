"""Starts each loop at its first item, or at its saved position while a resume is in progress."""

from __future__ import annotations

from collections.abc import Callable, Collection

from reknit._utils.errors import StateError
from reknit.worker.state.checks.changes import ScriptChanges
from reknit.worker.state.items.random_state import RandomState
from reknit.worker.state.session import Session

from . import accelerate_loaders, skipping
from .data_order import DataOrder
from .frames import OpenLoop
from .iterators import LoopIterators
from .loop_stack import LoopStack
from .position_transfer import PositionTransfer
from .resume import LoopResume
from .skipped_steps import SkippedSteps

_REPEATED_WITH_LATER_WEIGHTS = (
    "the code after a finished inner state.loop() ran again with the restored weights, so any "
    "model file or score that it wrote may be wrong; if it writes one, make the enclosing loop a "
    "plain loop"
)


class LoopStarter:
    """Opens the loops of a process, and owns the resume that is in progress.

    After :meth:`start_resume`, the script reenters the enclosing loops at their saved iterations.
    Opening the innermost saved loop restores the whole state and ends the resume. Later loops start
    at their first items. Every loop makes these calls:

    1. :meth:`skip_if_finished`, and no further call if the result is True.
    2. :meth:`prepare_order`, :meth:`open` and :meth:`start_iteration`, which are collective during
       a resume.
    3. :meth:`check_resume_has_ended`, after each iteration and at the end of the loop.

    ``_resume`` is set exactly while a resume is in progress. If a call raises before the state is
    restored, it remains set until :meth:`discard_resume`. A *skipped* training had finished before
    the restart. It only restores its final state, so it is not checked for changes of the script.

    A loop's *depth* is its nesting level, and its *ordinal* is its index among its sibling loops.
    For example, for a snapshot that was taken after 10 batches of epoch 3::

        for epoch in state.loop(range(10)):  # Depth 0 starts with epoch 3.
            for batch in state.loop(first_loader):  # Depth 1, ordinal 0 had finished: no batches.
                ...
            for batch in state.loop(second_loader):  # Depth 1, ordinal 1 starts with batch 11.
                ...

    Args:
        session: The session of this rank.
        stack: The open loops.
        transfer: Converts a position that was saved at another world size.
        changes: Reports how the script has changed since the state was saved.
        warn: Called with an iterable and the reason why it may not resume exactly.
    """

    def __init__(
        self,
        session: Session,
        stack: LoopStack,
        transfer: PositionTransfer,
        changes: ScriptChanges,
        warn: Callable[[object, str], None],
    ) -> None:
        self._session = session
        self._group = session.group
        self._stack = stack
        self._position_transfer = transfer
        self._changes = changes
        self._resume: LoopResume | None = None
        self.iterators = LoopIterators(session, transfer, warn, self._restore_random)

    @property
    def is_resuming(self) -> bool:
        """Whether the loops have yet to reach their saved position."""
        return self._resume is not None

    @property
    def is_resized(self) -> bool:
        """Whether the loops are returning to a position that was saved at another world size."""
        return self._resume is not None and self._resume.saved.resized

    def can_change_batch_size(self, iterable: object) -> bool:
        """Return whether ``iterable`` can continue at the saved sample with another batch size."""
        if self._resume is None:
            return True
        saved_frame = self._resume.frames[-1]
        if not saved_frame.started:
            return True  # No sample of the epoch was consumed.
        # Converting the position needs both the saved and the new global batch size.
        if not saved_frame.is_redistributable:
            return False
        return accelerate_loaders.samples_per_step(iterable) is not None

    def start_resume(self, resume: LoopResume, skipped_steps: SkippedSteps) -> None:
        """Make the following loops return to a saved position.

        This is collective, and must precede the outermost loop. It also restores the records that
        the loops consult on their way to that position, including ``skipped_steps``. Checkpoints of
        older versions may lack those records.
        """
        self._resume = resume
        if not self._session.trainings.is_skipped:
            self._changes.compare_sources(resume.values.get("script"))
            skipped_steps.resume(resume.values.get("skips"))
            self._session.batches.resume(resume.saved, resume.values.get("batches", {}))
        resume.prepare_generators()
        # These are the persistent DataLoader workers that no loop was using at the snapshot.
        self.iterators.opener.restore_idle_workers(resume)

    def discard_resume(self) -> None:
        """Release an unfinished resume, which refers to the items of its training."""
        self._resume = None

    def restore_before_loops(self, names: Collection[str]) -> bool:
        """Restore the named items before the first loop, and return whether the run resumes."""
        if self._resume is None:
            return False
        self._resume.restore_before_loops(names)
        return True

    def skip_if_finished(self, depth: int, ordinal: int) -> bool:
        """Skip an inner loop if it had finished before the snapshot, and return whether it had."""
        if self._resume is None or ordinal >= self._resume.frames[depth].ordinal:
            return False
        self._stack.add_sibling(end=self._resume.skip_finished_loop(depth, ordinal))
        self._session.resume_check.note_caveat(_REPEATED_WITH_LATER_WEIGHTS)
        return True

    def prepare_order(self, order: DataOrder, depth: int) -> None:
        """Bring the data pipeline to the start of a new epoch, or of the saved one."""
        if self._resume is None:
            order.start()
        else:
            self._resume.enter_loop(order, depth)

    def open(self, loop: OpenLoop, depth: int) -> None:
        """Give a loop its iterator and its length."""
        if self._resume is None:
            self.iterators.start(loop)
            loop.frame.length = skipping.length(loop.iterable)
        else:
            self._reenter(loop, depth, self._resume)

    def start_iteration(self, loop: OpenLoop) -> None:
        """Restore the state of a repeated iteration, or report that nothing is left to restore."""
        if self._resume is not None:
            self._resume.enter_iteration(loop, depth=self._stack.loops.index(loop))
        else:
            self._session.restored()

    def check_resume_has_ended(self) -> None:
        """Raise ``StateError`` if the script has passed the saved position without entering it."""
        if self._resume is not None:
            raise StateError(
                f"cannot resume at step {self._resume.saved.step}: the script did not return to "
                "the loop that saved it",
                hint=(
                    "after a restart, the script must run the same loops with the same lengths; "
                    "pass any variable that controls a loop to reknit.State"
                ),
            )

    def _reenter(self, loop: OpenLoop, depth: int, resume: LoopResume) -> None:
        """Move a loop to its saved position. The innermost one also restores the whole state."""
        source = self.iterators.resume(loop, depth, resume)
        if resume.is_innermost(depth):
            self._finish_resume(resume)
            if not resume.saved.resized:
                # The iterable may be a list that is declared in `State`. Such a list has its saved
                # contents only now, so it could not be compared earlier.
                loop.frame.fingerprint = skipping.fingerprint(loop.iterable)
                resume.check_fingerprint(loop, depth)
        loop.frame.length = skipping.length(source)

    def _finish_resume(self, resume: LoopResume) -> None:
        """Restore the whole state, report what has changed, and call ``on_resize`` if needed."""
        saved = resume.saved
        not_iterated = resume.restore_all(self._stack.loops)
        # The resume ends before the script's callback runs. Only the metadata of `saved` is used
        # after it is closed.
        self._resume = None
        saved.close()

        on_resize = resume.options.on_resize if saved.resized else None
        if not self._session.trainings.is_skipped:
            if saved.resized:
                self._warn_about_idle_streams(resume, not_iterated)
            if on_resize is None:  # The callback may change the hyperparameters deliberately.
                self._changes.optimizers_restored(resume.items, resume.values.get("script"))

        if saved.resized:
            self._group.report(
                f"the world size changed from {saved.world_size} to {self._group.size}"
            )
        if on_resize is not None:
            on_resize(saved.world_size, self._group.size)

    def _warn_about_idle_streams(self, resume: LoopResume, not_iterated: Collection[str]) -> None:
        """Warn about stateful iterables in ``State`` that no open loop has resized."""
        items = {name: resume.items.values.get(name) for name in not_iterated}
        self._position_transfer.warn_about_idle_streams(items)

    def _restore_random(self, state: RandomState) -> None:
        # Accelerate opens its source lazily, possibly after the resume. The generators then have
        # their final states, which must not be rewound.
        if self._resume is not None:
            self._resume.restore_random(state)
