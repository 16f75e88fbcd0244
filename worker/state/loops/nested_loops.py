"""Tracks the position of nested ``state.loop()`` calls, and restores that position after a restart.

One iteration of an innermost ``state.loop()`` counts as a training step. Snapshots are taken
between steps. A loop's *frame* is its saved position, and its *ordinal* is the number of loops that
preceded it in the same iteration of the enclosing loop.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import msgspec
import torch

from reknit._utils.errors import UsageError
from reknit.worker.state.changes import ScriptChanges
from reknit.worker.state.coordinator import Coordinator
from reknit.worker.state.declared import framework_checks, random_state
from reknit.worker.state.declared.items import Items
from reknit.worker.state.options import Options

from . import accelerate_loaders, skipping, workload, wrapped_loaders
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
from .resizability import Resizable, is_stateful_stream
from .resume import LoopResume
from .saved_values import LoopValues
from .skipped_steps import Iterations, SkippedSteps
from .unfinished_streams import UnfinishedStreams
from .wrapped_loaders import WrappedLoader

# After this many consecutive steps, a loop is assumed to have no inner loops. It then stops
# recording the RNG state in each iteration, to keep short steps fast.
_STEPS_UNTIL_INNERMOST = 100

_CONSECUTIVE_INNER_LOOPS = (
    "an iteration contains several state.loop() calls; after a restart in a later one, the code "
    "between them runs again with later weights, so if that code saves or evaluates the model, "
    "make the enclosing loop a plain loop"
)


class Loops:
    """Tracks the nested ``state.loop()`` calls of a script, and resumes them at the saved position.

    A process has one instance, which runs its trainings one after the other. A *training* is an
    outermost ``state.loop()`` or one call of a Trainer. Its ``Items`` are the objects that the
    script has declared in ``State``, such as the model and the optimizer.

    A training lasts from :meth:`start_training` to :meth:`end_training`. Within it, :meth:`run`
    drives each ``state.loop()`` call, and ``TrainerLoops`` makes the same calls for a framework::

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
        coordinator: Takes the snapshots.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self.coordinator = coordinator
        self._items = Items({})
        self._device: torch.device | None = None
        self._stack = LoopStack()
        # Whether a loop has raised an exception since the latest iteration started. The enclosing
        # generators see only `GeneratorExit`, and need this to distinguish the error from `break`.
        self._has_raised = False
        self._histories = Histories()
        self._unfinished_streams = UnfinishedStreams()
        self._iterable_saver = IterableSaver(coordinator, self._stack.loops)
        self._position_transfer = PositionTransfer(coordinator, self._stack.loops, self._warn)

        coordinator.set_resize_window(self._position_transfer.resize_window)
        self._group = coordinator.group
        # Detects non-finite values. When it replays a failed step, it needs each batch's indices.
        self._guard = coordinator.guard
        self._changes = ScriptChanges(self._group.rank, self._group.report, coordinator.note_change)
        self.skipped_steps = SkippedSteps(coordinator)
        self.starter = LoopStarter(
            coordinator, self._stack, self._position_transfer, self._changes, self._warn
        )
        self._iterators = self.starter.iterators
        self._position = PositionCapture(
            coordinator, self._stack, self._iterators, self._iterable_saver, self._changes
        )

    def is_looping_over(self, items: Items) -> bool:
        """Return whether a loop of the ``State`` with these items is running."""
        return bool(self._stack.loops) and items is self._items

    @property
    def is_skipped(self) -> bool:
        """Whether this training runs no steps, because a later one had started before a restart."""
        return self.coordinator.is_training_skipped

    def start_training(self, items: Items, options: Options) -> None:
        """Look for the saved state of the next training, before its outermost loop starts.

        This is collective.
        """
        if self._stack.loops:
            raise UsageError(
                "a Trainer or the loop of another State cannot start inside a running "
                "state.loop() or Trainer",
                hint=(
                    "use a plain loop over the folds or stages, such as `for fold in range(5)`; "
                    "a restart skips the finished ones"
                ),
            )

        coordinator = self.coordinator
        self._items = items
        self._device = items.device()
        self._warn_about_missing_items()

        self.skipped_steps = SkippedSteps(coordinator)
        self.starter.discard_resume()
        saved = coordinator.start_training(items, options)
        if saved is not None:
            resume = LoopResume(saved, items, coordinator, options, self._device)
            self.starter.start_resume(resume, self.skipped_steps)

    def _warn_about_missing_items(self) -> None:
        if self._items.lacks_optimizer():
            self._group.report(
                "warning: State has a trainable model but no optimizer, whose state would be lost"
            )
        if framework_checks.lacks_accelerator(self._items.values):
            self._group.report(
                "warning: State has an optimizer of Accelerate but not the Accelerator, so the "
                "accumulation counter, the gradient scaler and the epochs of the loaders would "
                "be lost; add accelerator=accelerator"
            )

    def end_training(self) -> None:
        """Release the objects of the training, so that the script can free their memory."""
        self._items = Items({})
        self.starter.discard_resume()
        self.coordinator.end_training()

    def run(
        self, iterable: Iterable[Any], *, replay: bool = False, resizable: Resizable = False
    ) -> Iterator[Any]:
        """Iterate over ``iterable``, from the saved position if there is one."""
        depth = len(self._stack.loops)
        is_outermost = depth == 0
        ordinal = self._stack.next_ordinal
        if ordinal > 0:
            self._group.report_once(_CONSECUTIVE_INNER_LOOPS)
        if self.starter.skip_if_finished(depth, ordinal):
            return

        wrapped = wrapped_loaders.find(iterable)
        loop = self.enter(iterable, wrapped, replay=replay, resizable=resizable)
        try:
            # `was_left` means that the script had left this loop by `break` before the restart.
            if not self.is_skipped and not loop.frame.was_left:
                yield from self._iterate(loop, depth)
            if is_outermost:
                # A loop that was left before the restart has run no iteration that could repeat.
                self.save_end(loop, needs_last_iteration=not loop.frame.was_left)
        except GeneratorExit:
            # The script has left the loop early. After an error, its state is not copied, because
            # that would wait for the prefetched batches of a loader that has failed or timed out.
            if is_outermost and not self._has_raised:
                self.hold_end(loop, on_all_ranks=False)
            raise
        except Exception:
            self._has_raised = True
            raise
        finally:
            self.leave(loop)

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
        depth = len(self._stack.loops)
        is_outermost = depth == 0
        ordinal = self._stack.next_ordinal
        # A resume restores the RNG states here, so the frame must record them afterwards.
        order = self._prepare_order(iterable, depth, ordinal)
        frame = self._create_frame(iterable, wrapped, ordinal)
        loop = OpenLoop(iterable, frame, order, replay=replay, resizable=resizable, wrapped=wrapped)

        self._stack.push(loop)
        try:
            if is_outermost:
                self.coordinator.set_looping(looping=True)
            self._iterators.check_iterable(loop)
            with self.coordinator.protecting_workers(iterable), order.protecting_workers():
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
            if not loop.frame.is_converted:  # An estimated count need not match the length.
                loop.order.check_exhausted(loop.frame.started, loop.total)
            return END

        loop.frame.started += 1
        self.starter.start_iteration(loop)

        loop.iteration_start = self._capture_moment() if encloses_loops else None
        loop.inner_loop_ends = []
        self.coordinator.iteration_starts(item)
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
        if not self.coordinator.has_workload and self._stack.loops:
            positions = [(loop.iterable, loop.remaining) for loop in self._stack.loops]
            self.coordinator.set_workload(workload.of_loops(positions, self._group.size))

        if len(self._stack.loops) > 1:
            earlier_epochs = self._stack.loops[-2].frame.started - 1
        else:
            # Without an enclosing `state.loop()`, each epoch is a further outermost loop.
            earlier_epochs = self.coordinator.num_earlier_trainings
        self.coordinator.step_completed(
            self._drain_and_capture,
            irregular=irregular,
            resumable=resumable and self._can_save(),
            is_later_epoch=earlier_epochs > 0,
        )

    def start_step(self) -> None:
        """Discard the weights' evaluation and notify the guard, before a body may change them.

        :meth:`run` calls this in outer loops too, because only the body shows whether it is a step.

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
        self.coordinator.discard_evaluation()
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
        self.coordinator.loop_ended(self._drain_and_capture, resumable=not needs_last_iteration)

    def hold_end(self, loop: OpenLoop, *, on_all_ranks: bool) -> None:
        """Copy the state with which the script leaves an outermost loop early, as by ``break``.

        A generator cannot distinguish ``break`` from an exception on a single rank, so :meth:`run`
        must not start a collective save. The copy is saved only if a further training starts.
        ``on_all_ranks`` states that all ranks are known to make this call.
        """
        if not self.starter.is_resuming and loop in self._stack.loops:
            self._stack.drop_abandoned(depth=0)
            loop.frame.ended = True
            loop.frame.was_left = True
            self.coordinator.hold_final_state(
                lambda: self._drain_and_capture(collective=False), on_all_ranks=on_all_ranks
            )

    def leave(self, loop: OpenLoop) -> None:
        """Close a loop and the loops inside it, unless an enclosing loop has already done so."""
        if loop not in self._stack.loops:
            return

        depth = self._stack.loops.index(loop)
        is_outermost = depth == 0
        if not is_outermost:
            # If a device error is ending the loop, reading the device's RNG state raises that error
            # again.
            with suppress(torch.AcceleratorError):
                self._stack.record_end(depth, self._capture_moment())
                loop.order.end(loop.frame.started, loop.total)

        self._unfinished_streams.loop_left(loop)
        self._stack.pop(depth)
        if is_outermost:
            self.coordinator.set_looping(looping=False)

    def _can_resume_before_first_item(self, loop: OpenLoop) -> bool:
        # Until its first item, a stream's `state_dict()` may describe the end of the last epoch.
        return not is_stateful_stream(loop.iterable) and self._stack.can_reenter_enclosing_loops()

    def _can_save(self) -> bool:
        if not self._stack.can_reenter_enclosing_loops():
            return False
        return self._iterable_saver.can_save(self._stack.loops[-1])

    def _iterate(self, loop: OpenLoop, depth: int) -> Iterator[Any]:
        """Yield the items, and report each iteration as a step unless it had an inner loop."""
        iterations = self._record_loop_start(loop)
        if not loop.frame.started:
            self._coordinate_before_first_item(loop, has_run_steps=iterations["has_steps"])

        # Earlier steps do not predict the duration of the first one, which may start the loader.
        is_irregular = True
        steps_in_a_row = 0
        while True:
            item = self.advance(loop, encloses_loops=steps_in_a_row < _STEPS_UNTIL_INNERMOST)
            if item is END:
                break

            self.start_step()
            self._has_raised = False
            # A step in `--skip-steps` consumes its item and is counted, but its body does not run.
            skips_step = False
            if not self.starter.is_resuming:
                skips_step = self.skipped_steps.try_skip(
                    iterations, loop.iterable, loop.frame.started
                )
            if not skips_step:
                yield item

            self._check_still_open(loop)
            self._stack.drop_abandoned(depth)
            self.starter.check_resume_has_ended()

            if loop.inner_loop_ends:
                self._complete_outer_iteration(loop)
                steps_in_a_row = 0
            else:
                self.skipped_steps.step_ends(iterations)
                self._complete_step_iteration(
                    loop, is_irregular=is_irregular, skips_step=skips_step
                )
                steps_in_a_row += 1
            # The duration of a skipped step must not determine the next coordination point.
            is_irregular = skips_step

        self.starter.check_resume_has_ended()

    def _check_still_open(self, loop: OpenLoop) -> None:
        if loop not in self._stack.loops:
            raise UsageError(
                "two state.loop() iterators are interleaved, but they must be nested or "
                "consecutive",
                hint="wrap only one of them, or combine them in one dataset",
            )

    def _complete_outer_iteration(self, loop: OpenLoop) -> None:
        """Let the ranks save after an iteration that had an inner loop, such as an epoch."""
        resumable = not loop.is_last_iteration and self._stack.can_reenter_enclosing_loops()
        self.coordinator.outer_iteration_completed(self._drain_and_capture, resumable=resumable)

    def _record_loop_start(self, loop: OpenLoop) -> Iterations:
        """Report a new loop to the batch watcher and to ``SkippedSteps``.

        Returns:
            What ``SkippedSteps`` knows about earlier iterations at this place in the script.
        """
        coordinator = self.coordinator
        if not self.starter.is_resuming:
            coordinator.batches.loop_starts(
                coordinator.step, is_inside_epoch=loop.frame.is_inside_epoch
            )
        iterations = self.skipped_steps.enter_loop(
            [outer.frame.ordinal for outer in self._stack.loops]
        )

        has_resumed_midway = bool(loop.frame.started)
        if has_resumed_midway and iterations["has_steps"] and not iterations["has_inner_loop"]:
            self.skipped_steps.warn_if_none_runs(loop.remaining)
        return iterations

    def _coordinate_before_first_item(self, loop: OpenLoop, *, has_run_steps: bool) -> None:
        """Carry out a resize or a save that has waited for the next epoch. This is collective.

        ``has_run_steps`` is whether this ``state.loop()`` call ran steps in an earlier epoch.
        """
        coordinator = self.coordinator
        if not self.starter.is_resuming:
            coordinator.offer_resize(self._drain_and_capture, resumable=self._can_save())
        if has_run_steps:
            # A save may have waited for an accumulation that ended with the previous epoch.
            resumable = self._can_resume_before_first_item(loop)
            coordinator.inner_loop_starts(self._drain_and_capture, resumable=resumable)

    def _complete_step_iteration(
        self, loop: OpenLoop, *, is_irregular: bool, skips_step: bool
    ) -> None:
        """Count an iteration that had no inner loop as a step."""
        frame = loop.frame
        samples = frame.samples_per_step if frame.is_redistributable else None
        self.coordinator.batches.iteration_completed(
            self.coordinator.step + 1,
            samples,
            is_last=loop.is_last_iteration,
            is_skipped=skips_step,
        )

        # The code after a loop may use the variables of its last iteration, so one iteration must
        # remain after a resume. A loop with a single iteration is exempt, because none of its
        # steps could otherwise be saved.
        is_last_to_run = loop.is_last_iteration or self.skipped_steps.covers_rest(loop.remaining)
        resumable = not is_last_to_run or loop.total == 1
        self.complete_step(irregular=is_irregular or skips_step, resumable=resumable)

    def _prepare_order(self, iterable: Any, depth: int, ordinal: int) -> DataOrder:
        """Bring the samplers of a new loop to the start of its epoch, and return their tracker."""
        context = OrderContext(self._items, self.coordinator, self._warn, self._histories)
        enclosing_order = self._stack.loops[-1].order if depth > 0 else None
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

    def _drain_and_capture(self, *, collective: bool = True) -> tuple[bytes, LoopValues]:
        """Wait for idle loaders and return the position. By default, this is collective."""
        return self._position.drain_and_capture(
            self._items, self._device, self.skipped_steps, collective=collective
        )

    def _warn(self, iterable: object, reason: str) -> None:
        self._group.report_once(
            f"warning: a loop over a {type(iterable).__name__} may not resume exactly: {reason}"
        )
