"""The options of ``reknit.State``."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from reknit._utils.errors import UsageError

# This allows three repetitions of a tenfold cross-validation, but not a checkpoint for each of
# hundreds of epochs.
DEFAULT_MAX_TRAININGS = 32
# The header of a snapshot names a checkpoint for each training, and all ranks receive it.
_HIGHEST_MAX_TRAININGS = 500


@dataclasses.dataclass(frozen=True, slots=True)
class Options:
    """The arguments of ``State`` that are not items.

    Attributes:
        snapshot_every: The steps between two snapshots, or None to derive them from their cost.
        on_resize: Called with the old and the new world size after a resume at another size.
        skip_restore_check: The names of the items that are not read back after a restore.
        max_trainings: The most outermost loops or calls of a Trainer that the script may run. Each
            of them keeps a checkpoint.

    Raises:
        UsageError: If ``snapshot_every`` or ``max_trainings`` is not an integer in its range.
    """

    snapshot_every: int | None = None
    on_resize: Callable[[int, int], object] | None = None
    skip_restore_check: set[str] = dataclasses.field(default_factory=set)
    max_trainings: int = DEFAULT_MAX_TRAININGS

    def __post_init__(self) -> None:
        """Check the numbers."""
        steps = self.snapshot_every
        if steps is not None and not _is_positive_integer(steps):
            raise UsageError(f"snapshot_every must be a positive number of steps, not {steps!r}")
        limit = self.max_trainings
        if not _is_positive_integer(limit) or limit > _HIGHEST_MAX_TRAININGS:
            raise UsageError(
                f"max_trainings must be between 1 and {_HIGHEST_MAX_TRAININGS}, not {limit!r}"
            )

    def changed(self) -> list[str]:
        """Return the names of the options that differ from their defaults."""
        defaults = Options()
        names = (field.name for field in dataclasses.fields(self))
        return [name for name in names if getattr(self, name) != getattr(defaults, name)]


def _is_positive_integer(value: object) -> bool:
    return type(value) is int and value > 0  # `isinstance` would accept True.
