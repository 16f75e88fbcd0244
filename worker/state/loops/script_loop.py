"""Runs a script's ``state.loop()`` call, and decides at which points the ranks may save.

A point is *resumable* if a restarted script could continue from it. That always requires that the
enclosing loops can be reentered. Each point has a further condition::

    point                      purpose             resumable if
    before the first item      a deferred resize   the iterable can be saved (`Loops.can_save`)
    before the first item      a postponed save    the iterable is anything but a stateful stream
    after a step               regular saves       the iterable can be saved, and either a later
                                                   step will run or the loop's length is 1

If ``--skip-steps`` covers all remaining steps, no later step will run, so the current step is
treated as the last one. A loop of unknown length is assumed to continue.

When the outermost loop finishes, ``save_end`` writes a checkpoint collectively. When the script
leaves it early, ``hold_end`` only copies this rank's state, to be saved if another training starts.

A loop's *frame* is its saved position, and its *ordinal* is the number of loops that preceded it in
the same iteration of the enclosing loop.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from reknit._utils.errors import UsageError

from . import wrapped_loaders
from .frames import OpenLoop
from .iterators import END
from .nested_loops import Loops
from .resizability import Resizable, is_stateful_stream
from .skipped_steps import Iterations

# After this many consecutive steps, a loop is assumed to have no inner loops. It then stops
# recording the RNG state in each iteration, to keep short steps fast. If an inner loop starts
# nevertheless, saves are postponed until that iteration has ended.
_STEPS_UNTIL_INNERMOST = 100

_CONSECUTIVE_INNER_LOOPS = (
    "an iteration contains several state.loop() calls; after a restart in a later one, the code "
    "between them runs again with later weights, so if that code saves or evaluates the model, "
    "make the enclosing loop a plain loop"
)


class ScriptLoop:
    """Drives ``Loops`` for one ``state.loop()`` call, as ``TrainerLoops`` does for a Trainer."""

    def __init__(self, loops: Loops) -> None:
        self._loops = loops
        self._stack = loops.stack
        self._starter = loops.starter
        self._session = loops.session

    def run(
        self, iterable: Iterable[Any], *, replay: bool = False, resizable: Resizable = False
    ) -> Iterator[Any]:
        """Iterate over ``iterable``, from the saved position if there is one."""
        depth = len(self._stack.loops)
        is_outermost = depth == 0
        ordinal = self._stack.next_ordinal
        if ordinal > 0:
            self._session.group.report_once(_CONSECUTIVE_INNER_LOOPS)
        if self._starter.skip_if_finished(depth, ordinal):
            return

        wrapped = wrapped_loaders.find(iterable)
        loop = self._loops.enter(iterable, wrapped, replay=replay, resizable=resizable)
        try:
            # `was_left` means that the script had left this loop by `break` before the restart.
            if not self._loops.is_skipped and not loop.frame.was_left:
                yield from self._iterate(loop, depth)
            if is_outermost:
                # A loop that was left before the restart has run no iteration that could repeat.
                self._loops.save_end(loop, needs_last_iteration=not loop.frame.was_left)
        except GeneratorExit:
            # Both `break` and an exception in the loop body arrive here as `GeneratorExit`, maybe
            # on one rank only. `hold_end` is safe in both cases: it runs no collective, writes no
            # checkpoint, and defers a failure to copy. It is omitted after an error of an inner
            # loop itself, because it would wait for the batches of a loader that may have failed.
            if is_outermost and not self._stack.has_loop_error:
                self._loops.hold_end(loop, on_all_ranks=False)
            raise
        except Exception:
            self._stack.record_loop_error()
            raise
        finally:
            self._loops.leave(loop)
            loop.release_source()

    def _iterate(self, loop: OpenLoop, depth: int) -> Iterator[Any]:
        """Yield the items, and report each iteration as a step unless it had an inner loop."""
        skip_history = self._record_loop_start(loop)
        if not loop.frame.started:
            self._coordinate_before_first_item(loop, has_run_steps=skip_history["has_steps"])

        # Earlier steps do not predict the duration of the first one, which may start the loader.
        is_irregular = True
        steps_in_a_row = 0
        while True:
            item = self._loops.advance(loop, encloses_loops=steps_in_a_row < _STEPS_UNTIL_INNERMOST)
            if item is END:
                break

            self._start_iteration()
            skips_step = self._try_skip_step(loop, skip_history)
            if not skips_step:
                yield item
            self._return_from_body(loop, depth)

            if loop.iteration_has_inner_loop:
                steps_in_a_row = 0
            else:
                self._loops.skipped_steps.step_ends(skip_history)
                self._complete_step_iteration(
                    loop, is_irregular=is_irregular, skips_step=skips_step
                )
                steps_in_a_row += 1
            # The duration of a skipped step must not determine the next coordination point.
            is_irregular = skips_step

        self._starter.check_resume_has_ended()

    def _start_iteration(self) -> None:
        """Prepare for the body. The script has handled any earlier error, since it continues."""
        self._loops.start_step()
        self._stack.clear_loop_error()

    def _try_skip_step(self, loop: OpenLoop, skip_history: Iterations) -> bool:
        """Return whether ``--skip-steps`` omits this body. A skipped step is still counted."""
        if self._starter.is_resuming:
            return False
        return self._loops.skipped_steps.try_skip(skip_history, loop.iterable, loop.frame.started)

    def _return_from_body(self, loop: OpenLoop, depth: int) -> None:
        """Make ``loop`` the innermost loop again, and check that the script has used it correctly.

        This must precede the completion of the iteration, which may save the open loops.
        """
        # This check must be first: if `loop` is closed, `depth` may belong to a different loop.
        self._check_still_open(loop)
        self._stack.drop_abandoned(depth)
        self._starter.check_resume_has_ended()

    def _check_still_open(self, loop: OpenLoop) -> None:
        if loop not in self._stack.loops:
            raise UsageError(
                "two state.loop() iterators are interleaved, but they must be nested or "
                "consecutive",
                hint="wrap only one of them, or combine them in one dataset",
            )

    def _record_loop_start(self, loop: OpenLoop) -> Iterations:
        """Report a new loop to the batch watcher and to ``SkippedSteps``.

        Returns:
            What ``SkippedSteps`` knows about earlier iterations at this place in the script.
        """
        session = self._session
        if not self._starter.is_resuming:
            session.batches.loop_starts(session.step, is_inside_epoch=loop.frame.is_inside_epoch)
        skip_history = self._loops.skipped_steps.enter_loop(
            [outer.frame.ordinal for outer in self._stack.loops]
        )

        has_resumed_midway = bool(loop.frame.started)
        if has_resumed_midway and skip_history["has_steps"] and not skip_history["has_inner_loop"]:
            self._loops.skipped_steps.warn_if_none_runs(loop.remaining)
        return skip_history

    def _coordinate_before_first_item(self, loop: OpenLoop, *, has_run_steps: bool) -> None:
        """Carry out a resize or a save that has waited for the next epoch. This is collective.

        ``has_run_steps`` is whether this ``state.loop()`` call ran steps in an earlier epoch.
        """
        session = self._session
        if not self._starter.is_resuming:
            session.offer_resize(self._loops.drain_and_capture, resumable=self._loops.can_save())
        if has_run_steps:
            # A save may have waited for an accumulation that ended with the previous epoch.
            resumable = self._can_resume_before_first_item(loop)
            session.inner_loop_starts(self._loops.drain_and_capture, resumable=resumable)

    def _complete_step_iteration(
        self, loop: OpenLoop, *, is_irregular: bool, skips_step: bool
    ) -> None:
        """Count an iteration that had no inner loop as a step."""
        frame = loop.frame
        samples = frame.samples_per_step if frame.is_redistributable else None
        self._session.batches.iteration_completed(
            self._session.step + 1,
            samples,
            is_last=loop.is_last_iteration,
            is_skipped=skips_step,
        )

        # The code after a loop may use the variables of its last iteration, so one iteration must
        # remain after a resume. A loop with a single iteration is exempt, because none of its
        # steps could otherwise be saved.
        is_last_to_run = loop.is_last_iteration or self._loops.skipped_steps.covers_rest(
            loop.remaining
        )
        resumable = not is_last_to_run or loop.total == 1
        self._loops.complete_step(irregular=is_irregular or skips_step, resumable=resumable)

    def _can_resume_before_first_item(self, loop: OpenLoop) -> bool:
        # Until its first item, a stream's `state_dict()` may describe the end of the last epoch.
        return not is_stateful_stream(loop.iterable) and self._stack.can_reenter_enclosing_loops()
