"""Examines one rank's tensors during one training. ``guard.py`` acts on the findings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items

from .finite_check import FiniteCheck
from .replica_check import ReplicaCheck


class TrainingChecks:
    """The numerical checks of one training, which ``NumericalGuard`` replaces for the next one.

    A *training* is an outermost ``state.loop()`` or one call of a Trainer. Restore any saved state
    before the first check, because each check calls :meth:`ensure_baseline`.

    The methods of this class do not communicate, but ``replicas.compare()`` is collective. It still
    works after :meth:`release_items`, because it uses only the digests that were read before.

    Attributes:
        items: The objects that are declared in ``State``, or none after :meth:`release_items`.
        finite: Finds non-finite values.
        replicas: Compares the tensors that must be equal on several ranks.
        can_skip_steps: Whether a fault's report may suggest ``--skip-steps``. The guard clears it
            for a Trainer.
        compares_replicas: Whether each snapshot compares the replicas. Once the guard clears it,
            it also remains false in later trainings.
    """

    def __init__(self, items: Items, group: Group, *, compares_replicas: bool) -> None:
        self._group = group
        self.items = items
        self.finite = FiniteCheck()
        self.replicas = ReplicaCheck(group)
        self.can_skip_steps = True
        self.compares_replicas = compares_replicas
        self._has_baseline = False

    def for_next_training(self, items: Items) -> TrainingChecks:
        """Return new checks for the items of the following training."""
        return TrainingChecks(items, self._group, compares_replicas=self.compares_replicas)

    def ensure_baseline(self) -> None:
        """On the first call, record the state with which later ones are compared."""
        if self._has_baseline:
            return
        self._has_baseline = True
        self.finite.record_baseline(self.items)
        if self.compares_replicas:
            self.replicas.record_baseline(self.items)

    def find_suspect(self) -> str | None:
        """Return the name of the first tensor that fails the finite check, if there is one."""
        self.ensure_baseline()
        return self.finite.find_suspect(self.items)

    def read_replicas(self, cached_checksums: Mapping[Any, int]) -> None:
        """Read this rank's replicas for the next ``replicas.compare()``."""
        self.ensure_baseline()
        self.replicas.read(self.items, cached_checksums)

    def release_items(self) -> None:
        """Let the script free the items, but keep what the checks have read from them."""
        self.items = Items({})
