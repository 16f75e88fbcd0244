"""Examines one rank's tensors during one training. ``guard.py`` acts on the findings."""

from __future__ import annotations

from reknit.worker.state.declared.items import Items
from reknit.worker.state.group import Group

from .finite_check import FiniteCheck
from .replica_check import ReplicaCheck


class TrainingChecks:
    """The numerical checks of one training. No method communicates or ends the attempt.

    Attributes:
        items: The items of the training, which are empty after :meth:`release_items`.
        finite: Finds non-finite values.
        replicas: Compares the tensors that must be equal on several ranks.
        can_skip_steps: Whether the training supports ``--skip-steps``.
    """

    def __init__(self, items: Items, group: Group) -> None:
        self.items = items
        self.finite = FiniteCheck()
        self.replicas = ReplicaCheck(group)
        self.can_skip_steps = True
        self._has_baseline = False

    def ensure_baseline(self, *, with_replicas: bool) -> None:
        """On the first call, record the state with which later ones are compared."""
        if self._has_baseline:
            return
        self._has_baseline = True
        self.finite.record_baseline(self.items)
        if with_replicas:
            self.replicas.record_baseline(self.items)

    def find_suspect(self) -> str | None:
        """Return the name of the first tensor that fails the finite check, if there is one."""
        return self.finite.find_suspect(self.items)

    def release_items(self) -> None:
        """Let the script free the items, but keep what the checks have read from them."""
        self.items = Items({})
