"""Reports to the user that the data order of a loop differs, or may differ, after a resume.

The evidence determines how a finding is reported:

* ``report_difference``: This resume has been observed to differ. The finding enters the verdict of
  the resume check, which can stop the job.
* ``warn``: A resume of this loop may differ. Rank 0 prints the reason once, after the prefix
  "a loop over a DataLoader may not resume exactly". The verdict does not change.
* ``report_once``: The risk is a resume between two loops, so the notice lacks that prefix.

A *pipeline* is a loop's iterable with the loaders and samplers inside it, and its *variables* are
their RNGs, counters and index lists. A *site* is the place of a loop in the script. A saved
variable is *unclaimed* until a loop of the restarted script starts with a matching one.
"""

from __future__ import annotations

from . import accelerate_loaders
from .loop_site import LoopStart
from .order_context import OrderContext
from .order_digest import OrderDigest, Outcome
from .pipeline import Pipeline, without_type
from .pipeline_state import VariableReading

_DREW_WHILE_SKIPPING = (
    "State could not verify the whole data order, because the loader draws from a global or "
    "declared random generator during the epoch. If the sampler and the training step use the "
    "same generator, give the sampler a separate one. Random augmentation does not affect the order"
)
_PARTLY_EQUAL = (
    "the data order is unchanged, but some fields of the batches differ from those before the "
    "restart. If the dataset has its own random generator, for example for augmentation, pass "
    "that generator to State()"
)
_USED_EARLIER = (
    "the loader may have been used by a training that finished before the restart. In that case, "
    "its random generators and epoch counters were not restored, so earlier shuffles repeat. "
    "Create a new loader for each training"
)
_SHARED_LOADER = (
    "two state.loop() calls share a loader's random generator or epoch counter. If the job "
    "resumes between these loops, earlier shuffles may repeat. Pass the generator to State(), or "
    "create a separate loader for each loop"
)
_ONLY_WHILE_IN_USE = (
    "the loader alternates with other loaders or is also iterated outside this loop, so State "
    "cannot restore its random generators and epoch counters between epochs. Pass the generators "
    "to State(), or derive the order from the epoch, as sampler.set_epoch(epoch) does"
)


class OrderDiagnostics:
    """Reports the findings of one loop's ``DataOrder``.

    It never changes the pipeline, and runs no collectives.

    Args:
        context: Provides the declared objects, and the three ways of reporting.
        iterable: The argument of ``state.loop()``, whose type the messages name.
        pipeline: The loaders and variables inside ``iterable``.
    """

    def __init__(self, context: OrderContext, iterable: object, pipeline: Pipeline) -> None:
        self._context = context
        self._iterable = iterable
        self._pipeline = pipeline
        self._name = type(iterable).__name__

    def check_start(self, start: LoopStart) -> None:
        """Report the variables that were not restored correctly, or that a restart would lose.

        Call this before ``Histories.claim``, which removes the unclaimed values that it examines.
        """
        for path in start.carryover.wrongly_restored:
            self._context.session.resume_check.report_difference(
                f"State restored {self._name}{without_type(path)} to its value at the end of the "
                "previous epoch, but the script changes it between epochs, so one epoch may have "
                "had a different data order; derive the order from the epoch"
            )
        if start.carryover.has_lost_values:
            self._warn(_ONLY_WHILE_IN_USE)
        for path in start.carryover.ambiguous:
            self._warn(
                f"{self._name}{without_type(path)} was not restored, because the first epoch was "
                "too short to show whether it counts epochs or batches. If it counts epochs, set "
                "it before each epoch"
            )
        # A loop that continues no known epoch, live or saved, may reuse a finished loop's loader.
        if not start.carryover.has_predecessor and self._pipeline.has_dataset:
            self._warn_if_unclaimed()

        if self._shares_unsaved_variables(start.new_readings):
            # At a new site, the earlier loop was a different `state.loop()` call. Otherwise, this
            # site has switched to a loader that was used before, as with `loaders[epoch % 2]`.
            if start.is_first:
                self._context.session.group.report_once(_SHARED_LOADER)
            else:
                self._warn(_ONLY_WHILE_IN_USE)

    def report_comparison(
        self, outcome: Outcome, digest: OrderDigest, *, has_wrapped_loaders: bool
    ) -> None:
        """Report how the skipped items compare with the consumed ones.

        An observed mismatch has the highest precedence. A draw during the skipping overrides even
        ``EQUAL``, because only the batches 1, 4, 16 and so on of a wrapped loader are hashed. After
        three batches, ``EQUAL`` covers only the first, and the draws may have changed the rest.
        ``UNKNOWN`` without such a draw reports nothing, so the order does not count as checked.
        """
        session = self._context.session
        if outcome is Outcome.DIFFERENT:
            session.resume_check.report_difference(
                f"the data order of the {self._name} is not the one that was consumed before the "
                "restart, so this epoch may repeat some samples and omit others. Likely cause: "
                "the data or the batch size has changed, or the order depends on a value that "
                "State cannot find; derive the order from the epoch"
            )
        elif outcome is Outcome.PARTLY_EQUAL:
            self._warn(_PARTLY_EQUAL)
        elif has_wrapped_loaders and digest.has_drawn_since_first_item():
            self._warn(_DREW_WHILE_SKIPPING)
        elif outcome is Outcome.EQUAL and self._pipeline.has_dataset:
            session.resume_check.note_data_order_checked()

    def report_short_epoch(self, count: int, total: int) -> None:
        """Report that an epoch after the restart had only ``count`` of its ``total`` batches."""
        self._context.session.resume_check.report_difference(
            f"the {self._name} yielded only {count} of its {total} batches in an epoch after "
            "the restart. Likely cause: its saved position is ahead of training, or omits "
            "buffered samples"
        )

    def _warn(self, reason: str) -> None:
        self._context.warn(self._iterable, reason)

    def _warn_if_unclaimed(self) -> None:
        """Warn if this pipeline may be that of a finished loop.

        Suppose that pretraining and fine-tuning share a loader. A restart skips the finished
        pretraining, so the loader's generator still has the value with which pretraining started.
        A new loader with the same seed has that value too, so the saved state is not restored.
        """
        pairs = self._context.histories.match_unclaimed(self._pipeline)
        is_initial = any(current.digest == saved["initial"] for current, saved in pairs)
        # Each call of a Trainer prepares a new loader, and a declared Accelerator restores the
        # loaders of a script.
        if is_initial and not accelerate_loaders.is_prepared(self._iterable):
            self._warn(_USED_EARLIER)

    def _shares_unsaved_variables(self, readings: list[VariableReading]) -> bool:
        """Return whether an earlier loop has changed a variable that no item saves."""
        context = self._context
        is_prepared = accelerate_loaders.is_prepared(self._iterable)
        if is_prepared and context.items.accelerators():
            return False  # A declared Accelerator restores the loaders that it has prepared.

        for reading in readings:
            if reading.history.changes_in_loop and not context.is_declared(reading.variable.owner):
                return True
        return False
