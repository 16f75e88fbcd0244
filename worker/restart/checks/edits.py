"""Stops a restarted script that gives a training other settings than it was saved with."""

from __future__ import annotations

from collections.abc import Mapping

from reknit._utils.errors import CONTINUE_HINT, StateError, UsageError
from reknit.worker.state.checks.settings import LIMIT, RATE_GUIDE, Edit, EditWatch, describe_ignored
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items

from .resume_check import ResumeCheck
from .verdict import Condition

_GUIDE = 'see "Run a hyperparameter search" in docs/how-to/state-recipes.md'


def raised_limits(saved: Mapping[str, str], current: Mapping[str, str]) -> set[str]:
    """Return the names of the limits that have changed, but were not lowered. -1 is no limit."""
    return {
        name
        for name in saved.keys() & current.keys()
        if name.startswith(f"{LIMIT}.") and saved[name] != current[name]
        if not 0 <= float(current[name]) < float(saved[name])
    }


def refuse_edits(edits: list[Edit], group: Group, training: int) -> None:
    """Raise ``StateError`` on all ranks if rank 0 has an edit. This is collective."""
    if error := group.first(edits[0].describe(training) if edits else None, str):
        raise StateError(
            f"{error}, so its result would be attributed to the wrong settings; no state was lost",
            hint="if you have edited the value, restore it; a search must draw the same values at "
            "each start, so seed its sampler, as in optuna.samplers.TPESampler(seed=0), keep its "
            f"study only in memory, and start it again with --resume never; {_GUIDE}",
        )


def check_edits(
    watch: EditWatch, group: Group, check: ResumeCheck, training: int, *, may_differ: bool
) -> None:
    """Stop the job or warn about the edits of rank 0 after the first step. This is collective.

    Raises:
        StateError: On all ranks, unless the settings ``may_differ`` or the user has opted out.
    """
    problem = None
    # New code or arguments are deliberate, whereas a file may be meant for the next experiment.
    is_deliberate = may_differ or check.has_changed(Condition.CODE, Condition.ARGUMENTS)
    others = [edit for edit in watch.unapplied() if not _is_size(edit.name)]
    if ignored := watch.ignored():
        problem = describe_ignored(ignored[0], training)
    elif others and not is_deliberate:
        edit = others[0]
        hint = (
            f"to keep {edit.saved}, restore it, or seed the search that has drawn it; to use "
            f"{edit.value} from here on, add `--on-resume-mismatch alert` to `reknit run`"
        )
        problem = f"{edit.describe(training)}, so its result would mix both values", hint
    if problem := group.first(problem, tuple[str, str]):
        message, hint = problem
        if check.stops_job and not may_differ:
            raise StateError(f"{message}; no state was lost", hint=hint)
        group.report(f"warning: {message}; {RATE_GUIDE}")
        check.note_caveat("a setting of the restored training has changed")
    elif watch.edits and not may_differ:
        group.report(f"{watch.edits[0].describe(training)}, and continues with that value")
    if watch.edits:
        check.note_change(Condition.HYPERPARAMETERS)


def _is_size(name: str) -> bool:
    """Return whether a setting is a length or a batch size, to which the loops adapt a resume."""
    return name.startswith(f"{LIMIT}.") or name.endswith("batch_size")


def undeclared_accelerator(items: Items) -> UsageError | None:
    """Return the error for a prepared optimizer whose ``Accelerator`` is not declared."""
    if not items.lacks_accelerator():
        return None
    return UsageError(
        "the State has an optimizer of Accelerate but not the Accelerator, so a restart would lose "
        "the accumulation counter, the gradient scaler and the epochs of the loaders",
        hint=f"declare it, as in State(..., accelerator=accelerator); {CONTINUE_HINT}",
    )
