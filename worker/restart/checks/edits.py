"""Stops a restarted script that gives a training other settings than it was saved with."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from reknit._utils.errors import CONTINUE_HINT, StateError, UsageError
from reknit.checkpoint.description import Condition
from reknit.config.child_process_env import RunContext
from reknit.worker.state.checks.hyperparameters import ScriptValues
from reknit.worker.state.checks.settings import (
    LIMIT,
    RATE_GUIDE,
    Edit,
    EditWatch,
    find_edits,
    read_settings,
)
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.schedulers import Schedulers

from .resume_check import ResumeCheck

_GUIDE = 'see "Run a hyperparameter search" in docs/how-to/state-recipes.md'


class TrainingSettings:
    """The settings with which the script starts one training. Only rank 0 knows their values.

    The loops call `add` and `compare` before a restore, `restored` after it, and `step_starts` and
    `step_completed` around each step. All ranks must make these calls together.

    Args:
        saved_explicit_run: The `explicit_run` of the saved state, or None if there is no state.

    Attributes:
        is_explicit_resume: Whether the user has resumed explicitly since the state was saved.
    """

    def __init__(
        self,
        items: Items,
        group: Group,
        check: ResumeCheck,
        context: RunContext,
        *,
        training: int,
        saved_explicit_run: str | None,
    ) -> None:
        self._items = items
        self._group = group
        self._check = check
        self._context = context
        self._training = training
        self._saved_explicit_run = saved_explicit_run or ""
        self.is_explicit_resume = saved_explicit_run is not None and context.is_explicitly_resumed(
            saved_explicit_run
        )
        self.schedulers = Schedulers(items, {})
        self._own: dict[str, str] = {}
        self._saved: Mapping[str, str] = {}
        self._has_added = False
        self._edits: list[Edit] = []
        self._is_resized = self._is_tuned = False
        self._script_values: ScriptValues | None = None  # Until they have been applied.
        self._watch: EditWatch | None = None  # From a restore until the next step has ended.

    def add(self, further: Mapping[str, Any], schedulers: Mapping[str, Any] | None) -> None:
        """Add settings. The first call also reads the optimizers and the ``schedulers``."""
        if not self._has_added:
            self._has_added = True
            self.schedulers = Schedulers(self._items, schedulers)
            if self._context.new_hyperparameters:
                self._script_values = ScriptValues(self._items, self.schedulers)
        if self._group.rank == 0:
            self._own = read_settings(self._items, further, self.schedulers) | self._own

    def compare(
        self,
        saved: Mapping[str, str],
        *,
        is_skipped: bool,
        has_ended: bool,
        is_resized: bool,
        is_trial: bool,
        is_tuned: bool,
    ) -> None:
        """Raise ``StateError`` unless a finished training or a trial has its saved settings.

        Any other training may apply a new value in its loop, so it is checked after its first step.
        """
        self._saved, self._is_resized, self._is_tuned = saved, is_resized, is_tuned
        raised = _raised_limits(saved, self._own)
        is_finished = is_skipped or (has_ended and not raised)
        edits = find_edits(saved, self._own)
        # A script may scale its settings with the world size, and a tuner measures them again.
        must_match = is_trial or (is_finished and not is_resized and not is_tuned)
        difference = edits[0].describe(self._training) if edits else None
        if error := self._group.first(difference if must_match else None, str):
            raise StateError(
                f"{error}, so its result would be attributed to the wrong settings; no state was "
                "lost",
                hint="if you have edited the value, restore it; a search must draw the same values "
                "at each start, so seed its sampler, as in optuna.samplers.TPESampler(seed=0), "
                f"keep its study only in memory, and start it again with --resume never; {_GUIDE}",
            )
        if is_finished and difference:
            self._group.report_once(f"warning: {difference}")
        self._edits = [edit for edit in edits if edit.name not in raised]
        if raised:  # A Trainer derives its schedule from the limit.
            self._check.note_change(Condition.HYPERPARAMETERS)

    @property
    def _is_deliberate(self) -> bool:
        # Without these, an edited file may be meant for the next experiment.
        has_new_command = self._check.has_changed(Condition.CODE, Condition.ARGUMENTS)
        return self.is_explicit_resume or has_new_command

    def restored(self, on_resize: Callable[[], object] | None) -> None:
        """Start to watch the edits of an unfinished training, and call any ``on_resize``."""
        # Unless the user has changed something, the script's callback accounts for all edits.
        edits = self._edits if self._is_deliberate or not on_resize else []
        self._watch = EditWatch(edits, self._items, self.schedulers)
        if on_resize:
            self._watch.accept_scaling(on_resize)

    def step_starts(self) -> None:
        """Apply ``--new-hyperparameters``. Only now has a framework loaded its schedulers."""
        values, watch = self._script_values, self._watch
        if values is None or watch is None:
            return
        self._script_values = None
        edited = {edit.name: edit.value for edit in watch.pending()} if self._is_deliberate else {}
        settings = tuple[dict[str, str], dict[str, str]]
        saved, edited = self._group.broadcast((dict(self._saved), edited), settings, source=0)
        applied, messages = values.apply(saved, edited)
        watch.accept(applied)
        for message in messages:
            self._group.report(message)

    def step_completed(self) -> None:
        """After the first step of a resume, stop the job or warn about the edits.

        Raises:
            StateError: On all ranks, unless the settings may differ or the user has opted out.
        """
        watch, group, check = self._watch, self._group, self._check
        if watch is None:
            return
        is_deliberate = self._is_deliberate
        may_differ = self._is_tuned or (self._is_resized and not is_deliberate)
        problem = watch.find_problem(self._training, is_deliberate=is_deliberate or may_differ)
        if found := group.first(problem and (*problem, may_differ), tuple[str, str, bool]):
            message, hint, may_differ = found
            if check.stops_job and not may_differ:
                raise StateError(f"{message}; no state was lost", hint=hint)
            group.report(f"warning: {message}; {RATE_GUIDE}")
            check.note_caveat("a setting of the restored training has changed")
        elif watch.edits and not may_differ:
            edit = watch.edits[0]
            group.report(f"{edit.describe(self._training)}, and continues with that value")
        if watch.edits:
            check.note_change(Condition.HYPERPARAMETERS)
        self._watch = None

    def to_save(self) -> tuple[dict[str, str], str]:
        """Return the settings and the `explicit_run`. Only a checked step makes an edit count."""
        if self._watch is None:
            return self._own, self._context.explicit_run
        unchecked = {edit.name: edit.saved for edit in self._watch.pending()}
        return self._own | unchecked, self._saved_explicit_run


def _raised_limits(saved: Mapping[str, str], current: Mapping[str, str]) -> set[str]:
    """Return the names of the limits that have changed, but were not lowered. -1 is no limit."""
    return {
        name
        for name in saved.keys() & current.keys()
        if name.startswith(f"{LIMIT}.") and saved[name] != current[name]
        if not 0 <= float(current[name]) < float(saved[name])
    }


def undeclared_accelerator(items: Items) -> UsageError | None:
    """Return the error for a prepared optimizer whose ``Accelerator`` is not declared."""
    if not items.lacks_accelerator():
        return None
    return UsageError(
        "the State has an optimizer of Accelerate but not the Accelerator, so a restart would lose "
        "the accumulation counter, the gradient scaler and the epochs of the loaders",
        hint=f"declare it, as in State(..., accelerator=accelerator); {CONTINUE_HINT}",
    )
