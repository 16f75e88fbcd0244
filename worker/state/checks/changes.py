"""Reports how the script differs from the one that saved the state. See docs/design/changes.md."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from reknit._utils import msgpack_codec
from reknit._utils.formatting import format_names
from reknit.worker.process import script_snapshot
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.optimizers import Hyperparameters, changed_hyperparameters

from .verdict import Condition

_LISTED_FILES = 5


class _Record(msgspec.Struct, frozen=True):
    """The properties of the script that are saved with its state.

    Attributes:
        sources: The digest of each file, by its path, which need not be valid UTF-8.
        optimizers: The declared hyperparameters, by the name of the item.
    """

    sources: dict[bytes, str]
    optimizers: dict[str, Hyperparameters]


class _RestoredOptimizer(NamedTuple):
    """The hyperparameters of an optimizer that has been restored, but not compared yet."""

    # The values from the saved state. `Items.hyperparameters` holds this same object until the
    # script assigns another optimizer to the name, so its identity reveals a replacement.
    saved: Hyperparameters
    # The values with which the current script has created the optimizer.
    declared: Hyperparameters


def _decode(record: bytes) -> _Record:
    return msgpack_codec.decode(record, _Record)


def _source_digests() -> dict[bytes, str]:
    digests = script_snapshot.digests(script_snapshot.read_loaded_sources())
    return {os.fsencode(path): digest for path, digest in digests.items()}


class ScriptChanges:
    """Compares the source files and the declared hyperparameters with those of a saved state.

    For example, a user edits ``Adam(lr=0.1)`` to ``Adam(lr=0.01)`` and resumes the run. The
    *declared* value is now 0.01, but loading the optimizer restores 0.1. This class warns that the
    edit has no effect. Only rank 0 compares and reports.

    A resume calls :meth:`compare_sources` before the restore, :meth:`optimizers_restored` after it,
    and :meth:`step_completed` after each step. Hyperparameters are reported only after a step,
    because the script may apply its new values in that step.

    A ``record`` argument is the saved result of :meth:`record`, or ``None`` if the state has none.
    This class edits ``Items.hyperparameters``, which is only a description for later comparisons.
    It never changes an optimizer, and runs no collectives.

    Args:
        rank: The rank of this process.
        report: Prints a message for the user.
        note_change: Receives each change that takes effect, as an explanation for why the resumed
            steps may differ from the original ones.
    """

    def __init__(
        self, rank: int, report: Callable[[str], None], note_change: Callable[[Condition], None]
    ) -> None:
        self._is_enabled = rank == 0
        self._report = report
        self._note_change = note_change
        self._sources = _source_digests() if self._is_enabled else {}
        self._pending: dict[str, _RestoredOptimizer] = {}  # By the name of the item.

    def record(self, items: Items) -> bytes | None:
        """Return the value to save for a later comparison, or ``None`` on ranks other than 0."""
        if not self._is_enabled:
            return None
        return msgpack_codec.encode(_Record(self._sources, items.hyperparameters))

    def compare_sources(self, record: bytes | None) -> None:
        """Report the edited files.

        Call this before the restore, because an edit may be the reason that it fails. Files that
        only one of the two processes has imported are ignored.
        """
        if record is None or not self._is_enabled:
            return
        saved = _decode(record).sources
        edited = [
            os.fsdecode(path)
            for path, digest in self._sources.items()
            if path in saved and saved[path] != digest
        ]
        if edited:
            self._report(
                f"warning: the code in {format_names(edited, _LISTED_FILES)} has changed since "
                "the state was saved; training continues with the new code"
            )
            self._note_change(Condition.CODE)

    def optimizers_restored(self, items: Items, record: bytes | None) -> None:
        """Replace the declared hyperparameters in ``items`` with the saved ones.

        The restored optimizers use the saved values, so later snapshots must record those.
        """
        if record is None or not self._is_enabled:
            return
        for name, saved in _decode(record).optimizers.items():
            if name in items.hyperparameters:
                self._pending[name] = _RestoredOptimizer(saved, items.hyperparameters[name])
                items.hyperparameters[name] = saved

    def step_completed(self, items: Items) -> None:
        """Report each changed hyperparameter, and whether the script has applied it.

        Only the first step after a restore reports anything. Each new value that the script has
        applied is also stored in ``items``, so that the next resume does not report it again.
        """
        while self._pending:
            name, (saved, declared) = self._pending.popitem()
            if items.hyperparameters.get(name) is not saved:
                # The restored training had ended, and the script has declared the next optimizer.
                continue
            item = items.values.get(name)
            for option, is_applied, message in changed_hyperparameters(name, item, saved, declared):
                self._report(message)
                if is_applied:
                    saved[option] = declared[option]
                    self._note_change(Condition.HYPERPARAMETERS)
