"""Compares the settings of a ring's script with those of the state that the ring has restored."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import RunContext
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.state.checks.hyperparameters import ScriptValues
from reknit.worker.state.checks.settings import EditWatch, find_edits, read_settings
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.schedulers import Schedulers


class RunSettings:
    """The settings of the run, which are part of its state. Create it before any load.

    One worker restores a state, and calls `restored`. The others receive the result from it, so
    that all of them reach the same verdict in `check`.

    Args:
        further: The settings that no item of the ``State`` shows.

    Attributes:
        has_edits: Whether the state that this worker has restored last had other settings.
    """

    def __init__(self, items: Items, further: Mapping[str, Any]) -> None:
        self.schedulers = Schedulers(items)
        self.has_edits = False
        self._items = items
        self._script_values = ScriptValues(items, self.schedulers)
        self._own = read_settings(items, further, self.schedulers)  # Of this worker's script.
        self._saved = self._own
        self._explicit_run = self._next_explicit_run = ""  # See `RunContext.explicit_run`.
        self._is_deliberate = False
        self._watch: EditWatch | None = None  # From a restore until the next step has ended.

    def state_dict(self) -> dict[str, Any]:
        """Return the entries for the ring's own item."""
        return {
            "settings": self._saved,
            "is_restored": self._watch is not None,
            "is_deliberate": self._is_deliberate,
            "explicit_runs": (self._explicit_run, self._next_explicit_run),
            "schedulers": self.schedulers.state_dict(),
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Load these entries after the items. The state of an earlier release lacks some."""
        self._saved = saved.get("settings", self._saved)
        self._is_deliberate = saved.get("is_deliberate", False)
        self._explicit_run, self._next_explicit_run = saved.get("explicit_runs", ("", ""))
        self.schedulers.load_state_dict(saved.get("schedulers", {}))
        # All workers that start from a restore must stop for an edit, or the rest would continue.
        if saved.get("is_restored"):
            self._start_watch()

    def restored(self, context: RunContext, *, has_new_code: bool) -> None:
        """Apply the edits if the user has asked for that, and check the others after a step.

        Raises:
            UsageError: If an edit cannot be applied, or if a scheduler has no saved state.
        """
        if problem := self.schedulers.problem:
            if context.on_resume_mismatch == "stop":
                raise problem
            print_notice(f"warning: {problem}")
        self._is_deliberate |= has_new_code or context.is_explicitly_resumed(self._explicit_run)
        self._next_explicit_run = context.explicit_run
        self.has_edits = bool(find_edits(self._saved, self._own))
        if context.new_hyperparameters and self._is_deliberate:
            applied, messages = self._script_values.apply(self._saved, self._own)
            self._saved = self._saved | {edit.name: edit.value for edit in applied}
            for message in messages:
                print_notice(message)
        self._start_watch()

    def _start_watch(self) -> None:
        self._watch = EditWatch(find_edits(self._saved, self._own), self._items, self.schedulers)

    def check(
        self, stop_or_warn: Callable[[UsageError], None], notify: Callable[[str], None]
    ) -> None:
        """After a step, report an edit that the restore has undone, or that may be a mistake."""
        if (watch := self._watch) is None:
            return
        if problem := watch.find_problem(1, is_deliberate=self._is_deliberate):
            message, hint = problem
            stop_or_warn(UsageError(f"{message}; no state was lost", hint=hint))
        elif watch.edits:
            notify(f"{watch.edits[0].describe(1)}, and continues with that value")
        self._watch = None
        self._saved = self._own
        self._explicit_run = self._next_explicit_run
        self._is_deliberate = False
