"""Numbers the trainings of a script, and finds the saved state with which each of them starts.

A restarted script runs from its first line. If it has failed in the third of five folds, trainings
1 and 2 are skipped: they restore their final checkpoints, so that the code after each of them sees
the trained model. Training 3 resumes from the latest state. See docs/design/state.md.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple, NoReturn

import torch

from reknit._utils.errors import CheckpointError, StateError, UsageError
from reknit.checkpoint.storage import storage_path
from reknit.config.child_process_env import RunContext
from reknit.worker.process import agent_channel
from reknit.worker.process.failure import rank_error
from reknit.worker.process.script_misuse import advise
from reknit.worker.state.checkpoints.finder import CheckpointFinder, CheckpointSource
from reknit.worker.state.checkpoints.frozen_base import live_weights
from reknit.worker.state.group import Group, report
from reknit.worker.state.items.items import Items
from reknit.worker.state.snapshots.parts import Part, PartCopy, complete_snapshots, restore_order
from reknit.worker.state.snapshots.saved import SavedState
from reknit.worker.state.snapshots.sources import PartSource

from .call_site import PLACE, call_site
from .checks.step_digests import of_value
from .snapshots.choice import choose
from .snapshots.replicated import ReplicatedSnapshots

# The labels are saved in the header of a snapshot, which all ranks receive at a restart.
_MAX_LABELS = 16
_EPOCH_REMEDY = (
    "if each of these trainings is a single epoch, write `for epoch in state.loop(range(epochs))`"
)


class FoundState(NamedTuple):
    """A state to load, with the directory of its checkpoint or the parts of its snapshot."""

    saved: SavedState
    directory: str | None = None
    copies: Sequence[PartCopy] = ()  # In rank order.


class Trainings:
    """The trainings that this process has started. All methods but ``start_next`` are collective.

    Attributes:
        final_checkpoints: The directory of each training's final checkpoint, once it has one.
        is_skipped: Whether a later training than the current one had started before the restart.
    """

    def __init__(
        self,
        group: Group,
        context: RunContext,
        attached: agent_channel.Attached,
        memory: ReplicatedSnapshots,
        finder: CheckpointFinder,
    ) -> None:
        self._group = group
        self._context = context
        self._inherited = memory.inherited
        self._finder = finder
        # The step of the run's latest checkpoint in the event log, which the storage may lack.
        self._announced_step = attached.latest_checkpoint[1] if attached.latest_checkpoint else None
        self._verifies_first = attached.verifies_first
        self.final_checkpoints: list[str | None] = []
        self.is_skipped = False
        self.labels = TrainingLabels()

    @property
    def number(self) -> int:
        """The number of the current training, starting at 1. It is 0 before the first one."""
        return len(self.final_checkpoints)

    def start_next(self, items: Items, limit: int) -> None:
        """Continue with the next training, or raise ``UsageError`` if ``limit`` have run."""
        if self.number >= limit:
            raise UsageError(
                f"the script starts more than {limit} trainings (outermost loops or calls of a "
                "Trainer), and each of them keeps a checkpoint; no state was lost",
                hint=advise(
                    f"{_EPOCH_REMEDY} in a new run; to continue this run, pass a higher "
                    "max_trainings to State"
                ),
            )
        if self.number == 1 and not self.is_skipped:
            self._group.report(
                "a second training starts; a restart skips each finished training and restores "
                "only its declared state, from a checkpoint that is kept; a script can run at most "
                f"{limit} trainings" + advise(f" (max_trainings); {_EPOCH_REMEDY}", "")
            )
            self._group.report(
                "after a restart, a loop must not omit a finished training, for example because "
                "its output exists"
                + advise(
                    "; to let reknit check that, declare a value that identifies each training, "
                    "as in State(fold=fold, ...)",
                    "",
                )
            )
        self.final_checkpoints.append(None)
        self.is_skipped = False
        self.labels.start(items.values, call_site())

    def has_state_for_next(self) -> bool:
        """Return whether the next training has a saved state, without reading it."""
        if self.number:
            return self.is_skipped
        if complete_snapshots(self._inherited.copies) or self._context.resume_run:
            return True
        return self._finder.find_latest_position() is not None or self._has_checkpoint(min_step=1)

    def find_header_for_next(self) -> Part | None:
        """Return rank 0's header of the latest state that has reached the next training."""
        self._group.renew()
        if complete := complete_snapshots(self._inherited.copies):
            header = complete[max(complete)][0].part
            if header.training > self.number:
                return header
        opened = self._finder.open_latest(lambda source: source.parts[0])
        return None if opened is None else opened[1]

    def find_state(
        self, items: Items, *, fixed_interval: bool, is_rollback: bool
    ) -> FoundState | None:
        """Return the state of the current training, and mark it as skipped if it had finished.

        Snapshots come first, unless a checkpoint is newer. If any rank cannot read one, all ranks
        try the next. Only the load reads a large state, unless an earlier restore has failed. The
        flags limit the steps that are repeated to verify the resume.

        Raises:
            CheckpointError: If a checkpoint is needed but unreadable.
            StateError: If the saved state does not match the script or the world size.
        """
        complete = complete_snapshots(self._inherited.copies)
        if not complete:
            return self._find_checkpoint(items)
        preferred = choose(
            complete, self._group.size, fixed_interval=fixed_interval, is_rollback=is_rollback
        )
        headers = [copies[0].part for copies in complete.values()]
        checkpoint = self._finder.find_latest_position()
        for part in restore_order(headers, checkpoint, preferred=preferred):
            if part.training < self.number:
                continue
            try:
                if part.training > self.number:
                    return self._skip(part, items)
                # A Trainer that resumed after its last step would never write its final checkpoint.
                is_avoidable_result = part.is_result and part.planned and part.previous in complete
                if is_avoidable_result and not self._has_checkpoint(min_step=part.step):
                    continue
                saved = self._read_together(partial(self._inherited.source, part.snapshot), items)
                return FoundState(saved, copies=complete[part.snapshot])
            except CheckpointError as error:
                self._group.report(f"warning: skipped the snapshot of step {part.step}: {error}")
        return self._find_checkpoint(items)

    def _find_checkpoint(self, items: Items) -> FoundState | None:
        opened = self._finder.open_latest(lambda source: self._read(source, items))
        if opened is None:
            if self._announced_step is None:
                return None
            # The mount point of a file system that is not mounted looks like an empty directory.
            raise CheckpointError(
                f"this run has saved step {self._announced_step}, but "
                f"{self._context.checkpoint_dir} does not contain any of its checkpoints",
                hint=(
                    "check that the directory is mounted on all nodes, or add --resume never to "
                    "start at step 0"
                ),
            )

        manifest, saved = opened
        if saved.header.training == self.number:
            return FoundState(saved, manifest.directory)
        saved.close()
        return self._skip(saved.header, items) if saved.header.training > self.number else None

    def _has_checkpoint(self, *, min_step: int) -> bool:
        """Search the event log, and the listing that ``find_latest_position`` has made."""
        listed, _ = self._finder.latest_step_and_age()
        return self._group.is_true_on_any(max(listed, self._announced_step or 0) >= min_step)

    def _skip(self, later: Part, items: Items) -> FoundState:
        """Read this training's final checkpoint, which the header of a later training names."""
        directory = later.final_checkpoints[self.number - 1]

        def open_checkpoint() -> PartSource:
            if directory is None:
                raise CheckpointError("it was never saved")
            root = storage_path(self._context.checkpoint_dir)
            return CheckpointSource(root / self._context.job / directory)

        try:
            saved = self._read_together(open_checkpoint, items)
        except CheckpointError as error:
            raise CheckpointError(
                f"the final state of training {self.number} is unavailable, so the script cannot "
                f"return to training {later.training}: {error}",
                hint="restore that checkpoint, or delete the later ones with `reknit checkpoints "
                "rm` to repeat their steps, or start a new run with --resume never",
            ) from None

        name = self.labels.reconcile(expected=saved.header.labels, later=later.labels)
        # Only rank 0 saves its labels, so only its comparison is meaningful.
        if name := self._group.broadcast(name, str | None, source=0):
            saved.close()
            raise StateError(
                f"the script starts training {self.number} with another value of {name} than "
                "before the restart, so it would receive the state of another training; no state "
                "was lost",
                hint=(
                    "remove the code that omits finished trainings, because reknit skips them; "
                    "or start a new run with --resume never, which repeats the interrupted "
                    "training"
                ),
            )

        self.final_checkpoints[-1] = directory
        self.is_skipped = True
        self._group.report(
            f"skipping training {self.number}, and restoring its final state from checkpoint "
            f"{directory}; undeclared variables that it assigns are not set"
        )
        return FoundState(saved, directory)

    def _read_together(self, open_source: Callable[[], PartSource], items: Items) -> SavedState:
        """Read a state, or raise ``CheckpointError`` on all ranks if any of them cannot."""
        with ExitStack() as on_failure:
            with self._group.failing_together():
                saved = self._read(open_source(), items)
                on_failure.callback(saved.close)
            on_failure.pop_all()
        return saved

    def _read(self, source: PartSource, items: Items) -> SavedState:
        """Open a state, and prepare its load if it belongs to the current training."""
        try:
            saved = SavedState(source, self._group.rank, self._group.size)
            if saved.header.training == self.number:
                saved.verify(
                    lambda: dict(items.sharded_tensors()),
                    lambda: live_weights(items),
                    only_cached=not self._verifies_first,
                )
                saved.on_failed_load = partial(self._end_process, saved.step)
        except BaseException:
            source.close()
            raise
        return saved

    def _end_process(self, step: int, error: CheckpointError) -> NoReturn:
        """Give up a partly loaded state, without an exception that the script could catch."""
        agent = agent_channel.to_agent()
        assert agent is not None
        problem = f"rank {self._group.rank} failed to load step {step}: {error}"
        if not self._verifies_first:
            report(f"warning: {problem}; the ranks restart, and look for an intact state")
            agent_channel.end_attempt(agent, agent_channel.RestoreAborted(problem))
        # Further restarts for free might never end.
        failure = CheckpointError(
            f"{problem}, although it had just been verified",
            hint="check the memory, the device and the storage of this node",
        )
        report(f"error: {failure}; {failure.hint}")
        agent_channel.flush_output()
        agent_channel.notify(agent, agent_channel.Raised(rank_error(failure)))
        os._exit(1)


class TrainingLabels:
    """The numbers and strings that are unchanged since the start of a training, such as its fold.

    A restart matches trainings to their states by position. If a script omits fold 0 because its
    output exists, fold 1 would receive the weights of fold 0. The labels reveal that.
    """

    def __init__(self) -> None:
        self._digests: dict[str, int] = {}
        self._place: dict[str, int] = {}
        # The names whose values differ between restarts, such as a time or a job ID. They remain
        # excluded for all later trainings of this process.
        self._unstable: set[str] = set()

    def start(self, values: Mapping[str, object], place: int = 0) -> None:
        """Record the values with which the script starts a training, before they are restored."""
        self._digests = _digests(values)
        self._place = {PLACE: place} if place else {}

    def discard_changed(self, values: Mapping[str, object]) -> None:
        """Discard the values that the training or a restore has changed."""
        current = _digests(values)
        self._digests = {
            name: label for name, label in self._digests.items() if current.get(name) == label
        }

    def to_save(self) -> dict[str, int]:
        """Return the digests of the first ``_MAX_LABELS`` stable labels, and the call site."""
        stable = (
            (name, label) for name, label in self._digests.items() if name not in self._unstable
        )
        return dict(itertools.islice(stable, _MAX_LABELS)) | self._place

    def reconcile(self, *, expected: Mapping[str, int], later: Mapping[str, int]) -> str | None:
        """Stop saving the labels that differ since the restart, and detect an omitted training.

        Args:
            expected: The saved labels of the training that the script should be starting.
            later: The saved labels of the later training that the restart has interrupted.

        Returns:
            The name of a label that has its ``later`` value instead of the expected one, or None.
            Any other difference proves nothing, because the value may be random.
        """
        differing = [
            name
            for name, label in self._digests.items()
            if name in expected and expected[name] != label
        ]
        self._unstable.update(differing)
        for name in differing:
            if later.get(name) == self._digests[name]:
                return name
        place = self._place.get(PLACE)
        is_later_place = place != expected.get(PLACE, place) and place == later.get(PLACE)
        return PLACE if is_later_place else None


def _digests(values: Mapping[str, object]) -> dict[str, int]:
    values = {"torch.initial_seed()": torch.initial_seed(), **values}
    return {
        name: of_value(value) for name, value in values.items() if type(value) in (int, float, str)
    }
