"""The loops of ``State`` for a framework that owns the training loop and reports its position."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from reknit._utils.errors import StateError, UsageError
from reknit.worker.state.attributes.owners import Root
from reknit.worker.state.items import random_state
from reknit.worker.state.items.parameter_groups import ParameterGroups, repeating_additions
from reknit.worker.state.loaders import (
    END,
    Resizable,
    check_declaration,
    is_prepared,
    samples_per_step,
)

from .moments import ResumedAttributes
from .nested_loops import Loops
from .open_loop import OpenLoop

_KEEP_BEST = "keep the script from clearing that directory when it starts, and use shared storage"


class TrainerLoops:
    """Represents a framework's epochs and batches as two nested ``state.loop()`` calls.

    The framework decides what a step is, so a step may consume several batches. :meth:`warn`,
    :meth:`end_epoch`, :meth:`close` and the ``mark_*`` methods do not communicate. All ranks must
    call the other methods together. After ``Loops.start_training``, the order is::

        check_settings()
        optionally: restore_counters()
        start()
        for each epoch:
            start_epoch()
            batches = open_batches(loader)
            before fetching the batches of a step, if another step has ended: step_completed()
            before training on them: start_step()
            end_epoch()
        finish(), stop_early() or close()

    A resume returns to the point where ``step_completed`` or ``finish`` was called. The framework's
    counters must be an item. They are restored first, so that it can select the epoch.
    ``start_epoch`` then restores the items for the epoch's hooks, and ``open_batches`` completes
    the restore. For a finished training, ``start`` restores everything.
    """

    def __init__(self, loops: Loops, on_close: Callable[[], None], resizable: Resizable) -> None:
        self._loops = loops
        self.session = session = loops.session
        self._on_close = on_close
        self._resizable = resizable
        self._epochs: OpenLoop | None = None
        self._batches: OpenLoop | None = None
        self._attributes = _track_nothing()
        loops.context.before_prefetch = lambda: self._attributes.reach("fetch")
        loops.context.before_item = lambda position: self._attributes.reach_item(position)  # noqa: PLW0108
        self._groups: ParameterGroups | None = None
        self._while_hooks_repeat = ExitStack()
        self._is_closed = False

        self._number = number = session.trainings.number
        self.is_first = number == 1
        self.training_name = f"{session.context.job}-{number}"
        self.is_resized = loops.resume is not None and loops.resume.saved.resized
        self.is_explicit_resume = loops.settings.is_explicit_resume
        self.is_skipped = session.trainings.is_skipped
        self.follows_rollback = session.follows_rollback
        self.run = session.context.run
        self.report: Callable[[str], None] = session.group.report
        self.report_difference = session.resume_check.report_difference
        self.note_caveat = session.resume_check.note_caveat
        self.is_true_on_all = session.group.is_true_on_all
        self.context = session.context
        self.check_settings = loops.check_settings
        self.report_output = session.report_output
        self.mark_save = session.mark_trainer_save
        # The further step of a stop must not delete a checkpoint to which the saved state refers.
        self.before_save = session.agent.complete_stop
        self._skipped_steps = session.attached.history.skipped_steps

    @property
    def step(self) -> int:
        """The number of steps that the run has counted."""
        return self.session.step

    def warn(self, reason: str) -> None:
        """Print a reason why a resume may not be exact, once and on rank 0."""
        self.session.group.report_once(f"warning: the Trainer may not resume exactly: {reason}")

    def note_missing_best(self, path: str | None) -> None:
        """Record that a resume lacks the best checkpoint, which a better model may yet replace."""
        if path and not self.is_skipped:
            self.note_caveat(
                f"the best checkpoint {path} is missing, so the training must find a better model",
                f"To prevent that, {_KEEP_BEST}.",
            )

    def require_best(self, missing: str | None) -> bool:
        """After the final save, stop if any rank lacks the best checkpoint, or return whether so.

        Raises:
            StateError: Unless the user accepts a resume that differs.
        """
        group = self.session.group
        missing = group.first(missing, str)
        # A later training may have deleted the file on purpose.
        if missing and not self.is_skipped:
            problem = f"the best checkpoint {missing} is missing, so the best model is lost"
            if self.session.attached.on_resume_mismatch == "stop":
                raise StateError(
                    f"{problem}; the saved training state is intact",
                    hint="restore that checkpoint, or add --on-resume-mismatch alert to continue "
                    f"with the last weights; in a new run, {_KEEP_BEST}",
                )
            if group.rank == 0:
                self.report_difference(f"{problem}; {_KEEP_BEST}")
                self.session.resume_check.flush()
        return bool(missing)

    def open_evaluation(self, loader: DataLoader[Any], name: str) -> Iterator[Any]:
        """Return ``iter(loader)`` for an evaluation loader whose persistent workers are reused."""
        key = f" evaluation {self._number} {name}"
        return self._loops.context.workers.start_evaluation(loader, key)

    def track_attributes(
        self, roots: Mapping[str, Root], excluded: Iterable[object]
    ) -> ResumedAttributes:
        """Return the item for the changed attributes, which the caller must declare.

        Call this before the hooks of the setup, and ``begin("training")`` on the result after them.
        """
        # A resize cannot avoid the loss, so that must not count as a mismatch.
        report = self.note_caveat if self.is_resized else self.report_difference
        # The order of the data and the loops restore what iterating changes.
        roots = {
            name: root._replace(is_replayed=root.is_data and _is_iterated(root.value))
            for name, root in roots.items()
            if root.is_saved
        }
        self._attributes = ResumedAttributes(roots, excluded, report, is_resized=self.is_resized)
        return self._attributes

    def begin_first_report(self) -> None:
        """Record that callbacks may connect to a tracker between now and the end of the step."""
        self._attributes.begin("first report")

    def track_groups(
        self, values: Callable[[], Mapping[str, Any]], schedulers: Iterable[object]
    ) -> ParameterGroups:
        """Return the item for the optimizers' groups, which the caller must declare."""
        self._groups = ParameterGroups(values, schedulers)
        return self._groups

    def has_saved_state(self) -> bool:
        """Return whether the loops have yet to return to a saved position."""
        return self._loops.resume is not None

    def restore_counters(self, names: Collection[str]) -> bool:
        """Restore the named items before :meth:`start`, and return whether the run resumes."""
        if self._loops.resume:
            self._loops.resume.restore_before_loops(names)
        return self.has_saved_state()

    def start(self) -> None:
        """Enter the loop over the epochs, which is endless because the framework ends it."""
        self._epochs = self._loops.enter(range(sys.maxsize))
        if not self.has_saved_state():
            self._attributes.restore_finished()

    def start_epoch(self) -> None:
        """Start the next epoch, or the saved one."""
        assert self._epochs
        self._loops.advance(self._epochs)
        if self.has_saved_state():
            self._while_hooks_repeat.enter_context(repeating_additions())
        self.mark_epoch_start()

    def mark_epoch_start(self) -> None:
        """Record that the epoch's hooks run only now, if it was started during a setup."""
        assert self._epochs
        self._attributes.reach("epoch")
        self._loops.mark_iteration(self._epochs)

    def mark_first_batch(self, *, has_drawn_order: bool) -> None:
        """Record the generators for the sampler, if hooks have run since :meth:`open_batches`."""
        assert self._batches
        if not has_drawn_order:  # Otherwise, the sampler has not seen what the hooks have changed.
            self._attributes.reach("open")
        self._batches.frame.at_first_item = random_state.capture(self._loops.context.device)

    def open_batches(
        self,
        loader: Iterable[Any],
        *,
        replay: bool = False,
        has_other_batch_size: bool = False,
        fetches_ahead: bool = False,
    ) -> Iterator[Any]:
        """Return an iterator over the rest of the epoch.

        ``fetches_ahead`` is whether the framework holds one unused batch, as Lightning does for a
        loader without a length. The framework must discard that batch after a resize.
        """
        self._while_hooks_repeat.close()
        check_declaration(loader, self._resizable)
        loops = self._loops
        # After a resize, the loop itself transfers the position or requests the previous size.
        if has_other_batch_size and loops.resume and not self.is_resized:
            saved = loops.resume.frames[-1]
            if saved.started and not (saved.samples_per_step and samples_per_step(loader)):
                raise UsageError(
                    "the batch size has changed, but the order of this loader's samples may depend "
                    "on it, so training cannot continue at the right sample",
                    hint="resume with the previous batch size; no state was lost",
                )
        self._attributes.reach("open")
        self._attributes.begin("loading")
        self._batches = loop = loops.enter(loader, replay=replay, resizable=self._resizable)
        self._attributes.begin("training")
        self._attributes.complete_resume()
        loop.frame.fetches_ahead = fetches_ahead

        prefetches = is_prepared(loader)

        def fetch() -> Any:
            self._attributes.begin("loading")
            if prefetches:
                self._attributes.reach("fetch")
            batch = loops.advance(loop)
            self._attributes.begin("training")
            return batch

        def batches() -> Iterator[Any]:
            while (batch := fetch()) is not END:
                yield batch

        return batches()

    def start_step(self, prevents_skips: str | None) -> bool:
        """Record that the framework is about to train on a batch, and return whether to skip it.

        A skipped step advances the framework's counters and schedulers, but runs neither the model
        nor the optimizer. ``prevents_skips`` names a setting with which that is impossible.
        """
        self._loops.start_step()
        if self._groups:
            self._groups.check()
        session = self.session
        step = session.step + 1
        is_skipped = step in self._skipped_steps
        if not prevents_skips:
            session.guard.update = range(step, step + 1)
        elif is_skipped or session.attached.max_skipped_steps:
            raise UsageError(
                f"a Trainer with {prevents_skips} cannot skip steps",
                hint="resume with --skip-steps none and without --max-skipped-steps, and repair "
                "or replace any bad samples in the dataset",
            )
        if is_skipped:
            session.group.report_once(f"the Trainer skips step {step}")
        return is_skipped

    def step_completed(self, *, irregular: bool = False) -> None:
        """Count a step, and save or stop if that is due. An evaluation makes it ``irregular``."""
        self._attributes.step_ended()
        self.session.step_work = 1.0  # A step has the same global batch at every world size.
        is_skipped = self.session.step + 1 in self._skipped_steps
        self._loops.complete_step(irregular=irregular or is_skipped, resumable=True)

    def end_epoch(self) -> None:
        """End the epoch, without fetching another batch."""
        if self._batches:
            self._loops.leave(self._batches)
            self._batches = None

    def _end_last_epoch(self, has_uncounted_step: bool) -> OpenLoop:
        self.end_epoch()
        self._attributes.undo_hooks()
        if has_uncounted_step:
            # The loop over the batches is closed, so a resume could not return to this point.
            self._loops.complete_step(irregular=False, resumable=False)
        assert self._epochs
        return self._epochs

    def finish(self, *, has_uncounted_step: bool = False) -> None:
        """Write a checkpoint of the finished training."""
        self._loops.save_end(self._end_last_epoch(has_uncounted_step), resumable=True)
        self.close()

    def stop_early(self, *, has_uncounted_step: bool = False) -> None:
        """Leave the loops. Unless another training starts, the state is saved only for export."""
        if self._is_closed:
            return
        if not self._epochs:
            self.start()  # A final state needs the position of a loop.
        epochs = self._end_last_epoch(has_uncounted_step)
        self.session.finish_saving()
        self._loops.hold_end(epochs, on_all_ranks=True)
        self.close()

    def close(self) -> None:
        """Leave the loops without saving, for example after an exception. This is idempotent."""
        self._while_hooks_repeat.close()
        self.end_epoch()
        if self._epochs:
            self._loops.leave(self._epochs)
            self._epochs = None
        if not self._is_closed:
            self._is_closed = True
            self._groups = None
            self._attributes = _track_nothing()
            self._loops.end_training()
            self._on_close()


def _is_iterated(value: object) -> bool:
    """Return whether a part of a loader is a sampler or a stream."""
    is_indexable = hasattr(type(value), "__getitem__")
    return isinstance(value, IterableDataset) or (isinstance(value, Iterable) and not is_indexable)


def _track_nothing() -> ResumedAttributes:
    return ResumedAttributes({}, (), lambda _: None)
