"""Tracks the position of nested ``state.loop()`` calls, and restores that position after a restart.

One iteration of an innermost ``state.loop()`` counts as a training step. Snapshots are taken
between steps. A loop's *frame* is its saved position, and its *ordinal* is the number of loops that
preceded it in the same iteration of the enclosing loop.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import msgspec
import torch

from reknit._utils.errors import UsageError
from reknit.worker.state.checks.changes import ScriptChanges
from reknit.worker.state.items import random_state
from reknit.worker.state.items.items import Items
from reknit.worker.state.options import Options
from reknit.worker.state.session import Session

from . import accelerate_loaders, skipping
from .data_order import DataOrder
from .frames import NOT_REDISTRIBUTABLE, Frame, Moment, OpenLoop
from .iterable_saver import IterableSaver
from .iterators import END
from .loop_stack import LoopStack
from .loop_starter import LoopStarter
from .order_context import OrderContext
from .pipeline_state import Histories
from .position_capture import PositionCapture
from .position_transfer import PositionTransfer
from .resizability import Resizable
from .resume import LoopResume
from .saved_values import LoopValues
from .skipped_steps import SkippedSteps
from .unfinished_streams import UnfinishedStreams
from .wrapped_loaders import WrappedLoader


class Loops:
    """Tracks the nested ``state.loop()`` calls of a script, and resumes them at the saved position.

    A process has one instance, which runs its trainings one after the other. A *training* is an
    outermost ``state.loop()`` or one call of a Trainer. Its ``Items`` are the objects that the
    script has declared in ``State``, such as the model and the optimizer.

    A training lasts from :meth:`start_training` to :meth:`end_training`. Within it, ``ScriptLoop``
    makes these calls for each ``state.loop()``, and ``TrainerLoops`` makes them for a framework::

        loop = enter(iterable)
        while advance(loop) is not END:
            start_step()
            ...  # The body, which may run inner loops.
            complete_step()  # Only if the body had no inner loop.
        save_end(loop) or hold_end(loop)  # Only for the outermost loop.
        leave(loop)

    A Trainer's hooks may draw random numbers between these calls, so ``TrainerLoops`` also records
    the RNG states with :meth:`mark_iteration` and :meth:`mark_first_item`.

    ``LoopStarter`` returns the loops to their saved position after a restart, and no step is
    counted until it has done so. ``PositionCapture`` reads the position for a snapshot.

    Only the training thread may call this class. All ranks must run the same loops with the same
    numbers of iterations, because entering a loop, completing a step and :meth:`save_end` can run
    collectives. :meth:`leave` must not run one, because a single rank may call it after an error.

    Args:
        session: Takes the snapshots.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self._items = Items({})
        self._device: torch.device | None = None
        self.stack = LoopStack()
        self._histories = Histories()
        self._unfinished_streams = UnfinishedStreams()
        self._iterable_saver = IterableSaver(session, self.stack.loops)
        self._position_transfer = PositionTransfer(session, self.stack.loops, self._warn)

        session.resize_window = self._position_transfer.resize_window
        self._group = session.group
        # Detects non-finite values. Its `replay` repeats a failed step, and needs each batch's
        # indices. That is unrelated to the `replay` argument of a loop.
        self._guard = session.guard
        self._changes = ScriptChanges(
            self._group.rank, self._group.report, session.resume_check.note_change
        )
        self.skipped_steps = SkippedSteps(session)
        self.starter = LoopStarter(
            session, self.stack, self._position_transfer, self._changes, self._warn
        )
        self._iterators = self.starter.iterators
        self._position = PositionCapture(
            session, self.stack, self._iterators, self._iterable_saver, self._changes
        )

    def is_looping_over(self, items: Items) -> bool:
        """Return whether a loop of the ``State`` with these items is running."""
        return bool(self.stack.loops) and items is self._items

    @property
    def is_skipped(self) -> bool:
        """Whether this training runs no steps, because a later one had started before a restart."""
        return self.session.trainings.is_skipped

    def start_training(self, items: Items, options: Options) -> None:
        """Look for the saved state of the next training, before its outermost loop starts.

        This is collective.
        """
        if self.stack.loops:
            raise UsageError(
                "a Trainer or the loop of another State cannot start inside a running "
                "state.loop() or Trainer",
                hint=(
                    "use a plain loop over the folds or stages, such as `for fold in range(5)`; "
                    "a restart skips the finished ones"
                ),
            )

        session = self.session
        self._items = items
        self._device = items.device()
        self._warn_about_missing_items()

        self.skipped_steps = SkippedSteps(session)
        self.starter.discard_resume()
        saved = session.start_training(items, options)
        if saved is not None:
            resume = LoopResume(saved, items, session, options, self._device)
            session.set_unfinished(not resume.frames[0].ended)
            self.starter.start_resume(resume, self.skipped_steps)

    def _warn_about_missing_items(self) -> None:
        if self._items.lacks_optimizer():
            self._group.report(
                "warning: State has a trainable model but no optimizer, whose state would be lost"
            )
        if self._items.lacks_accelerator():
            self._group.report(
                "warning: State has an optimizer of Accelerate but not the Accelerator, so the "
                "accumulation counter, the gradient scaler and the epochs of the loaders would "
                "be lost; add accelerator=accelerator"
            )

    def end_training(self) -> None:
        """Release the objects of the training, so that the script can free their memory."""
        self._items = Items({})
        self.starter.discard_resume()
        self.session.end_training()

    def enter(
        self,
        iterable: Iterable[Any],
        wrapped: WrappedLoader | None = None,
        *,
        replay: bool = False,
        resizable: Resizable = False,
    ) -> OpenLoop:
        """Start a loop inside the open ones.

        During a resume, the loop starts at its saved position. If it is the innermost saved loop,
        this also restores the whole state. The caller must pass the result to :meth:`leave`. If
        this method raises, the loop is already closed.

        Args:
            iterable: The argument of ``state.loop()``.
            wrapped: The loader inside a wrapper such as ``tqdm(loader)``, if there is one.
            replay: Whether a resume must load the consumed batches again.
            resizable: Whether the iterable may continue its epoch at another world size.
        """
        depth = len(self.stack.loops)
        is_outermost = depth == 0
        ordinal = self.stack.next_ordinal
        # A resume restores the RNG states here, so the frame must record them afterwards.
        order = self._prepare_order(iterable, depth, ordinal)
        frame = self._create_frame(iterable, wrapped, ordinal)
        loop = OpenLoop(iterable, frame, order, replay=replay, resizable=resizable, wrapped=wrapped)

        self.stack.push(loop)
        try:
            if is_outermost:
                self.session.set_looping(looping=True)
            self._iterators.check_iterable(loop)
            with self.session.protecting_workers(iterable), order.protecting_workers():
                self.starter.open(loop, depth)
            if wrapped is not None:
                loop.frame.length = wrapped.length  # `enumerate` has no length.
        except BaseException:
            self.leave(loop)
            raise
        return loop

    def advance(self, loop: OpenLoop, *, encloses_loops: bool) -> Any:
        """Start the next iteration and return its item, or ``END``.

        Args:
            loop: An open loop.
            encloses_loops: Whether an inner loop may start in this iteration.
        """
        self._iterable_saver.copy_position(loop)
        item = self._iterators.fetch(loop)
        if item is END:
            loop.is_exhausted = True
            if not loop.frame.is_estimated:  # An estimated count need not match the length.
                loop.order.check_exhausted(loop.frame.started, loop.total)
            return END

        loop.frame.started += 1
        self.starter.start_iteration(loop)

        loop.iteration_start = self._capture_moment() if encloses_loops else None
        loop.inner_loop_ends = []
        self.session.iteration_starts(item)
        if self._guard.replay is not None:
            self._guard.record_batch(item, loop.order.digest.samples(loop.frame.started))
        return item

    def mark_iteration(self, loop: OpenLoop) -> None:
        """Record that the body of the current iteration starts only now."""
        loop.iteration_start = self._capture_moment()

    def mark_first_item(self, loop: OpenLoop) -> None:
        """Record the RNG states with which the first item is about to be produced."""
        loop.frame.at_first_item = random_state.capture(self._device)

    def complete_step(self, *, irregular: bool, resumable: bool) -> None:
        """Count a step, and save the state if that is due.

        Args:
            irregular: Whether earlier steps do not predict the duration of this one. The ranks
                then coordinate immediately.
            resumable: Whether the script can resume after this step. If not, a save is postponed.
        """
        self._changes.step_completed(self._items)
        if self.session.step_work is None and self.stack.loops:
            innermost = self.stack.loops[-1].iterable
            self.session.step_work = step_work(innermost, self._group.size)

        if len(self.stack.loops) > 1:
            earlier_epochs = self.stack.loops[-2].frame.started - 1
        else:
            # Without an enclosing `state.loop()`, each epoch is a further outermost loop.
            earlier_epochs = self.session.trainings.number - 1
        self.session.step_completed(
            self.drain_and_capture,
            irregular=irregular,
            resumable=resumable and self.can_save(),
            is_later_epoch=earlier_epochs > 0,
        )

    def start_step(self) -> None:
        """Mark the training as unfinished and notify the guard, before the weights may change.

        ``ScriptLoop`` also calls this in outer loops, because only the body shows what is a step.

        Raises:
            UsageError: If the training :attr:`is_skipped`.
        """
        if self.is_skipped:
            raise UsageError(
                "a finished training cannot be extended, because the saved run has already "
                "started a later one",
                hint=(
                    "restore its previous number of steps or epochs, or start a new run with "
                    "--resume never"
                ),
            )
        self.session.set_unfinished(True)
        if not self.starter.is_resuming:
            self._guard.step_starts()

    def save_end(self, loop: OpenLoop, *, needs_last_iteration: bool) -> None:
        """Write a checkpoint after an outermost loop has ended.

        Args:
            loop: The outermost loop.
            needs_last_iteration: Whether the code after the loop may use variables that the last
                iteration assigns. A restart then prefers the previous snapshot, to repeat it.
        """
        loop.frame.ended = True
        self.session.loop_ended(self.drain_and_capture, resumable=not needs_last_iteration)

    def hold_end(self, loop: OpenLoop, *, on_all_ranks: bool) -> None:
        """Copy the state with which the script leaves an outermost loop early, as by ``break``.

        A generator cannot distinguish ``break`` from an exception on a single rank, so this method
        must not start a collective save. The copy is saved only if a further training starts.
        ``on_all_ranks`` states that all ranks are known to make this call.
        """
        if not self.starter.is_resuming and loop in self.stack.loops:
            self.stack.drop_abandoned(depth=0)
            loop.frame.mark_left_early()
            self.session.hold_final_state(
                lambda: self.drain_and_capture(collective=False), on_all_ranks=on_all_ranks
            )

    def leave(self, loop: OpenLoop) -> None:
        """Close a loop and the loops inside it, unless an enclosing loop has already done so."""
        if loop not in self.stack.loops:
            return

        depth = self.stack.loops.index(loop)
        is_outermost = depth == 0
        if not is_outermost:
            # If a device error is ending the loop, reading the device's RNG state raises that error
            # again.
            with suppress(torch.AcceleratorError):
                self.stack.record_end(depth, self._capture_moment())
                loop.order.end(loop.frame.started, loop.total)

        self._unfinished_streams.loop_left(loop)
        self.stack.pop(depth)
        if is_outermost:
            self.session.set_looping(looping=False)

    def can_save(self) -> bool:
        """Return whether the current position of the open loops can be saved."""
        if not self.stack.can_reenter_enclosing_loops():
            return False
        return self._iterable_saver.can_save(self.stack.loops[-1])

    def _prepare_order(self, iterable: Any, depth: int, ordinal: int) -> DataOrder:
        """Bring the samplers of a new loop to the start of its epoch, and return their tracker."""
        context = OrderContext(self._items, self.session, self._warn, self._histories)
        enclosing_order = self.stack.loops[-1].order if depth > 0 else None
        order = DataOrder(context, iterable, enclosing_order, ordinal)
        self.starter.prepare_order(order, depth)
        if self._guard.replay is not None:
            order.digest.keep_indices()
        return order

    def _create_frame(self, iterable: Any, wrapped: WrappedLoader | None, ordinal: int) -> Frame:
        frame = Frame(
            ordinal=ordinal,
            at_start=random_state.capture(self._device),
            fingerprint=skipping.fingerprint(iterable),
            continues_stream=iterable in self._unfinished_streams,
            samples_per_step=accelerate_loaders.samples_per_step(iterable) or NOT_REDISTRIBUTABLE,
        )
        if wrapped is not None:
            frame.samples_per_step = wrapped.samples_per_step
        return frame

    def _capture_moment(self) -> Moment:
        """Return the RNG state and the small items, from which a resume repeats outer code."""
        generators = msgspec.msgpack.encode(random_state.capture(self._device))
        return generators, self._items.small_values()

    def drain_and_capture(self, *, collective: bool = True) -> tuple[bytes, LoopValues]:
        """Wait for idle loaders and return the position. By default, this is collective."""
        return self._position.drain_and_capture(
            self._items, self._device, self.skipped_steps, collective=collective
        )

    def _warn(self, iterable: object, reason: str) -> None:
        self._group.report_once(
            f"warning: a loop over a {type(iterable).__name__} may not resume exactly: {reason}"
        )


def step_work(iterable: object, world_size: int) -> float:
    """Return the work of one step of a loop, with which the autoscaler compares world sizes.

    The unit is arbitrary, but must not depend on the world size. It is one pass over the iterable
    if that has a length, one step for ``itertools.count``, and one batch for a stream.
    """
    length = skipping.length(iterable)
    if length and length != sys.maxsize:  # An endless loop iterates over `range(sys.maxsize)`.
        # With more ranks, a loader has fewer batches, but a range of steps keeps its length.
        return 1 / length
    if isinstance(iterable, itertools.count):
        return 1.0
    return world_size  # Each rank takes one batch from a stream.
