"""The loops of ``State`` for a framework that owns the training loop and reports its position."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

from reknit._utils.errors import UsageError

from .frames import OpenLoop
from .iterators import END
from .nested_loops import Loops
from .resizability import Resizable, check_declaration


class TrainerLoops:
    """Represents a framework's epochs and batches as two nested ``state.loop()`` calls.

    The framework decides what a step is, so a step may consume several batches. :meth:`warn`,
    :meth:`end_epoch`, :meth:`close` and the ``mark_*`` methods do not communicate. All ranks must
    call the other methods together. The order is::

        optionally: restore_counters()
        start()
        for each epoch:
            start_epoch()
            batches = open_batches(loader)
            if the loader was opened during the framework's setup: mark_epoch_start()
            if hooks have run since the loader was opened: mark_first_batch()
            before fetching the batches of a step, if another step has ended: step_completed()
            before training on them: start_step()
            end_epoch()
        finish(), stop_early() or close()

    A resume returns to the point where ``step_completed`` or ``finish`` was called. The framework's
    own counters must be an item of the ``State``. They are restored first, by ``restore_counters``
    or ``start``, so that the framework can select the epoch. ``start_epoch`` then restores the
    items for the epoch's hooks, and ``open_batches`` completes the restore, including the RNGs.

    Args:
        loops: The loops of the process, whose ``start_training`` the caller has already called.
            :meth:`close` ends that training.
        on_close: Called once, when the training has ended.
        resizable: The declaration for the training loader. See :meth:`reknit.State.loop`.

    Attributes:
        is_resized: Whether the training resumes from a state that was saved at another world size.
        is_skipped: Whether this training runs no steps, because the script had already started a
            later training before the restart.
        is_first: Whether this is the script's first training.
        follows_rollback: Whether a rollback has just abandoned the later steps.
        run: The ID of the run, which all of its attempts share.
        training_name: The name of the job and the number of this training.
        report: Prints a message on rank 0.
        report_difference: Records a reason why this rank's resume differs from the original run.
        is_true_on_all: Returns whether a condition holds on all ranks. It is collective.
    """

    def __init__(
        self, loops: Loops, on_close: Callable[[], None], resizable: Resizable = False
    ) -> None:
        self._loops = loops
        self._on_close = on_close
        self._resizable = resizable
        self._epochs: OpenLoop | None = None  # Set from `start` until `close`.
        self._batches: OpenLoop | None = None  # Set from `open_batches` until `end_epoch`.
        self._is_closed = False  # Distinguishes a closed training from one that has not started.

        session = loops.session
        self.is_resized = loops.starter.is_resized
        self.is_skipped = loops.is_skipped
        self.is_first = session.trainings.number == 1
        self.follows_rollback = session.follows_rollback
        self.run = session.context.run
        self.training_name = f"{session.context.job}-{session.trainings.number}"
        self.report: Callable[[str], None] = session.group.report
        self.report_difference = session.resume_check.report_difference
        self.is_true_on_all = session.group.is_true_on_all

        # `start_step` rejects `--skip-steps`, so a report of a numerical fault must not suggest it.
        session.guard.disable_skip_advice()

    def warn(self, reason: str) -> None:
        """Print a reason why a resume may not be exact, once and on rank 0."""
        self._loops.session.group.report_once(
            f"warning: the Trainer may not resume exactly: {reason}"
        )

    def has_saved_state(self) -> bool:
        """Return whether the run resumes, without restoring any item."""
        # A restore of no items only searches for the saved state.
        return self.restore_counters(names=())

    def restore_counters(self, names: Collection[str]) -> bool:
        """Restore the named items before :meth:`start`, and return whether the run resumes."""
        return self._loops.starter.restore_before_loops(names)

    def start(self, counters: Collection[str] = ()) -> bool:
        """Enter the loop over the epochs, and return whether the run resumes.

        A resume restores the items named in ``counters`` immediately.
        """
        resumes = self.restore_counters(counters)
        # The loop is endless, because the framework decides when the training ends.
        self._epochs = self._loops.enter(range(sys.maxsize))
        return resumes

    def start_epoch(self) -> None:
        """Start the next epoch, or the saved one.

        In the latter case, restore the items. Any that fail to load, such as an optimizer that
        still lacks a parameter group, are left to :meth:`open_batches`.
        """
        assert self._epochs is not None
        self._loops.advance(self._epochs, encloses_loops=True)

    def mark_epoch_start(self) -> None:
        """Record the RNG state and the counters with which a resume repeats the epoch's hooks.

        :meth:`start_epoch` normally does so. Lightning opens its first loader during its setup,
        however, so that epoch is started some time before its hooks run.
        """
        assert self._epochs is not None
        self._loops.mark_iteration(self._epochs)

    def mark_first_batch(self) -> None:
        """Record the RNG state from which the sampler is about to draw its order.

        Call this if hooks have run since :meth:`open_batches`, because they may have used the RNG.
        """
        assert self._batches is not None
        self._loops.mark_first_item(self._batches)

    def mark_save(self) -> None:
        """Request a snapshot, so that no resume starts before the framework's own checkpoint.

        One rank suffices. The snapshot follows this step if it is ``irregular``, and otherwise
        within about a second.
        """
        self._loops.session.mark_trainer_save()

    def open_batches(
        self,
        loader: Iterable[Any],
        *,
        replay: bool = False,
        has_other_batch_size: bool = False,
        fetches_ahead: bool = False,
    ) -> Iterator[Any]:
        """Return an iterator over the rest of the epoch.

        On a resume, also restore all items and the generators.

        Args:
            loader: The training loader.
            replay: Whether a resume must load the consumed batches again.
            has_other_batch_size: Whether the batch size differs from that of the saved state.
            fetches_ahead: Whether the framework holds one unused batch, as Lightning does for a
                loader without a length. The framework must discard that batch after a resize.

        Raises:
            UsageError: If the batch size has changed, and the epoch cannot be redistributed.
        """
        check_declaration(loader, self._resizable)
        # After a resize, the loop itself transfers the position or requests the previous size.
        must_redistribute = has_other_batch_size and not self.is_resized
        if must_redistribute and not self._loops.starter.can_change_batch_size(loader):
            raise UsageError(
                "the batch size has changed, but the order of this loader's samples may depend on "
                "it, so training cannot continue at the right sample",
                hint="resume with the previous batch size; no state was lost",
            )

        self._batches = self._loops.enter(loader, replay=replay, resizable=self._resizable)
        if fetches_ahead:
            self._batches.frame.fetches_ahead = True
        return _until_end(
            functools.partial(self._loops.advance, self._batches, encloses_loops=False)
        )

    def step_completed(self, *, irregular: bool = False) -> None:
        """Count a step, and save the state or stop if that is due.

        Args:
            irregular: Whether the step may have taken much longer than others, as it does with an
                evaluation.
        """
        assert self._batches is not None
        # A step has the same global batch at every world size.
        self._loops.session.step_work = 1.0
        self._loops.complete_step(irregular=irregular, resumable=True)

    def start_step(self) -> None:
        """Record that the framework is about to train on a batch.

        Raises:
            UsageError: If ``--skip-steps`` includes this step, which only the framework could omit.
        """
        self._loops.start_step()
        self._loops.skipped_steps.reject_in_trainer()

    def end_epoch(self) -> None:
        """End the epoch, without fetching another batch."""
        if self._batches is not None:
            self._loops.leave(self._batches)
            self._batches.release_source()
            self._batches = None

    def finish(self, *, has_uncounted_step: bool = False) -> None:
        """Write a checkpoint of the finished training.

        A resume from it restores all items in :meth:`start`.

        Args:
            has_uncounted_step: Whether :meth:`step_completed` was not called for the last step.
        """
        assert self._epochs is not None
        self._end_last_epoch(has_uncounted_step=has_uncounted_step)
        # A restart can continue from the final state, without repeating the last step.
        self._loops.save_end(self._epochs, needs_last_iteration=False)
        self.close()

    def _end_last_epoch(self, *, has_uncounted_step: bool) -> None:
        self.end_epoch()
        if has_uncounted_step:
            # The loop over the batches is closed, so a resume could not return to this point.
            self._loops.complete_step(irregular=False, resumable=False)

    def stop_early(self, *, has_uncounted_step: bool = False) -> None:
        """Leave the loops without a final checkpoint, unless they are closed already.

        The latest snapshot remains resumable. If another training starts, the current state becomes
        the final one. :meth:`finish` describes the argument.
        """
        if self._is_closed:
            return
        if self._epochs is None:
            # The framework has stopped before `start`, but a final state needs a loop's position.
            self.start(counters=())
        assert self._epochs is not None
        self._end_last_epoch(has_uncounted_step=has_uncounted_step)
        self._loops.session.finish_saving()
        # This copies the state, which is saved only if another training starts.
        self._loops.hold_end(self._epochs, on_all_ranks=True)
        self.close()

    def close(self) -> None:
        """Leave the loops without saving, for example after an exception. This is idempotent."""
        self.end_epoch()
        if self._epochs is not None:
            self._loops.leave(self._epochs)
            self._epochs = None
        if not self._is_closed:
            self._is_closed = True
            self._loops.end_training()
            self._on_close()


def _until_end(advance: Callable[[], Any]) -> Iterator[Any]:
    # `iter(advance, END)` would compare each batch with `==`.
    while (batch := advance()) is not END:
        yield batch
