"""Recognizes a restarted script that has omitted its finished trainings.

See docs/design/trainings.md.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping

from .verification.step_digests import of_value

# The labels are saved in the header of a snapshot, whose fixed size limits their number.
_MAX_LABELS = 16


class TrainingLabels:
    """The *labels* of a training: the numbers and strings that are unchanged since its start.

    A label, such as the number of a fold, identifies its training. :meth:`start` records the
    candidates, and :meth:`discard_changed` removes counters and the like before each snapshot. When
    a restart skips a training, :meth:`compare` checks them against the saved labels.
    """

    def __init__(self) -> None:
        self._digests: dict[str, int] = {}
        # The names whose values depend on the attempt, such as a time or a job ID.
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
        """Return the digest of each label, by name."""
        stable = (
            (name, digest) for name, digest in self._digests.items() if name not in self._unstable
        )
        return dict(itertools.islice(stable, _MAX_LABELS))

    def compare(self, *, expected: Mapping[str, int], later: Mapping[str, int]) -> str | None:
        """Return a label that has its value of a ``later`` training instead of the expected one.

        Any other difference proves nothing, because a script need not be seeded. Such a value is no
        longer saved.
        """
        differing = [
            name for name, digest in self._digests.items() if expected.get(name, digest) != digest
        ]
        self._unstable.update(differing)
        for name in differing:
            if later.get(name) == self._digests[name]:
                return name
        return None


def _digests(values: Mapping[str, object]) -> dict[str, int]:
    return {
        name: of_value(value) for name, value in values.items() if type(value) in (int, float, str)
    }
