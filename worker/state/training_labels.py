"""Recognizes a restarted script that has omitted its finished trainings.

A *training* is an outermost ``state.loop()``, or one call of a Trainer. A restart matches the
trainings to their saved states by position. If a script omits fold 0 because its output exists,
fold 1 would therefore receive the weights of fold 0.

See docs/design/trainings.md.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping

from .checks.step_digests import of_value

# The labels are saved in the header of a snapshot, whose fixed size limits their number.
_MAX_LABELS = 16


class TrainingLabels:
    """The *labels* of a training: the numbers and strings that are unchanged since its start.

    A label, such as the number of a fold, identifies its training. :meth:`start` records the
    candidates, and :meth:`discard_changed` removes counters and the like before each snapshot. When
    a restart skips a training, :meth:`reconcile` checks them against the saved labels.
    """

    def __init__(self) -> None:
        self._digests: dict[str, int] = {}
        # The names whose values differ between restarts, such as a time or a job ID. They remain
        # excluded for all later trainings of this process.
        self._unstable: set[str] = set()

    def start(self, values: Mapping[str, object]) -> None:
        """Record the values with which the script starts a training, before they are restored."""
        self._digests = _digests(values)

    def discard_changed(self, values: Mapping[str, object]) -> None:
        """Discard the values that the training or a restore has changed."""
        current = _digests(values)
        self._digests = {
            name: digest for name, digest in self._digests.items() if current.get(name) == digest
        }

    def to_save(self) -> dict[str, int]:
        """Return the digests of the first ``_MAX_LABELS`` stable labels, by name."""
        stable = (
            (name, digest) for name, digest in self._digests.items() if name not in self._unstable
        )
        return dict(itertools.islice(stable, _MAX_LABELS))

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
            for name, digest in self._digests.items()
            if name in expected and expected[name] != digest
        ]
        self._unstable.update(differing)
        for name in differing:
            if later.get(name) == self._digests[name]:
                return name
        return None


def _digests(values: Mapping[str, object]) -> dict[str, int]:
    """Hash the plain numbers and strings. Subclasses such as bool are not labels."""
    return {
        name: of_value(value) for name, value in values.items() if type(value) in (int, float, str)
    }
