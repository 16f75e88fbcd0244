"""What those who serve a script's collectives must know of it."""

from __future__ import annotations

from typing import Protocol

from .each_rank import Others
from .process_group import Given


class Script(Protocol):
    """See the module."""

    @property
    def size(self) -> int:
        """How many processes it believes in, V."""

    def rank(self) -> int:
        """Which of them it is."""

    def me(self) -> int:
        """Return which process it is in the call that begins: another one if two workers have the same number."""

    def own(self, value: int, rank: int) -> int:
        """Return a value as another process has it: a number that is known to be ours is that one's."""

    def in_step(self) -> bool:
        """True in a round of the training loop."""

    def computes(self) -> bool:
        """True in the first of those, before `loss.backward()` has told that it is one."""

    def exchange_in_step(self, given: Given) -> dict[int, Given] | None:
        """Return what all processes bring to a collective in such a round; None: it is not known any more."""

    def is_state(self, given: Given) -> bool:
        """See `stand_in_values.is_state`; False before the first step."""

    def at_work(self) -> None:
        """It does something. Raises what ends it."""

    def others(self, name: str) -> Others:
        """Return what other workers' processes give in the next call of a function, or where no function is."""
