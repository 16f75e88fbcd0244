"""What is asked of the ring's run on behalf of a steered script; `ring_adapter` is the real one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NoReturn, Protocol

from reknit.worker.state.tracked import Tracked
from reknit.worker.training_loop.step_api import Step

from .script_state.script_place import ScriptPlace, Travelling


class Run(Protocol):
    """The run that the script takes part in."""

    @property
    def size(self) -> int:
        """How many processes the script believes in, V."""

    @property
    def tracked(self) -> Tracked:
        """What is tracked."""

    @property
    def seed(self) -> int:
        """Of the random numbers of the slot that was given last: they are seeded after its batches were fetched."""

    def begin(self, objects: dict[str, Any], loader: Any, rounds: int, own: Travelling) -> Iterator[Step]:
        """Track these objects, and give the steps.

        Args:
            objects: by name.
            loader: over the training set.
            rounds: of its batches that a slot has.
            own: carries what the script keeps.
        """

    def follow(self, loader: Any) -> None:
        """The script begins to go through this loader. Raises UsageError: its batches are not the first one's."""

    def refuse(self, why: str) -> NoReturn:
        """This worker cannot take part; the others go on."""

    def draw_again(self) -> None:
        """The script has told its sampler the epoch only after the step had begun."""

    def zero_moves(self) -> bool:
        """True if another worker will be rank 0 behind the step in flight."""

    def keep_last(self, place: Callable[[], ScriptPlace]) -> None:
        """The script has left its training loop: unless another step follows, the run ends with the state of now."""

    def rounds_before(self, step: int) -> int:
        """Rounds of the loop between the beginning of its epoch and this step."""

    @property
    def steps_an_epoch(self) -> int:
        """The same in each."""

    def rounds_in(self, step: int) -> int:
        """Rounds of a slot in this step."""

    def rounds_of(self, slot: Any) -> list[Any]:
        """A slot's batches."""
