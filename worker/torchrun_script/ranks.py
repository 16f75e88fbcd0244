"""Which of the V processes a worker stands for, as the script sees it.

Scripts make things under `if rank == 0:` at their top, a writer say, and use them there to the end. So who is 0 is
settled when a worker starts: the first one of each node, and whoever replaces it; from the first step on only that of
one node. While that one is away another worker answers 0, for somebody has to write the snapshot. Therefore a rank is a
number that compares by who it is *now*.

Whoever stands in has what rank 0 has made at the top meanwhile (`rank_zero_objects`). If something is lacking all the
same and that ends in an error, nobody does what rank 0 would have done this once, and that is said (`stands_in`).
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from reknit.worker.process import script_misuse
from reknit.worker.process.failure import one_line

from .script_state.rank_zero_objects import RankZeroObject


class Ranks:
    """Who this worker is.

    Args:
        first: it began as the first worker of its node.
        number: of this worker, from 1 on, if it did not.
        acts: True while it has to answer 0 (for who began as 0: while nobody else does).

    Attributes:
        turn: which process is run now, where this worker runs several (`each_rank`); else None.
        summand: what a rank counts in a sum.
        acted: the script has heard here that it is 0, since this was last set to False.
        changed: it has changed variables where it is.
        was_zero: it has what rank 0 has; `late`: not yet at the newest `settle`, so it may have missed its work.
        objects: that the first one has made before training, and this one has not.
        left_to: who was 0 when the script heard, behind the newest step, that it is not; `who`: tells who is now.
        stands_up: called when this worker begins to answer 0: a first one, too, may come after another.
    """

    def __init__(self, *, first: bool, number: int, acts: Callable[[], bool]) -> None:
        self.first = first
        self.number = 0 if first else max(1, number)
        self._acts = acts
        self.stood_in, self.left_to = False, ""
        self.who: Callable[[], str] = lambda: ""
        self.turn: Callable[[], int | None] = lambda: None
        self.summand: Callable[[], int] = lambda: 0
        self.acted = self.changed = self._acted_last = False
        self.objects: list[RankZeroObject] = []
        self.stands_up: Callable[[], None] = lambda: None
        self.was_zero = self.late = self._held = False
        self.between_steps: Callable[[], bool] = lambda: False
        self._thread = threading.get_ident()

    @property
    def zero(self) -> bool:
        """This worker is 0 now."""
        turn = self.turn()
        if turn is not None:
            return turn == 0
        acts = self.was_zero if self._held else self._acts()
        begins, self._acted_last = acts and not self._acted_last, acts
        self.acted = self.acted or acts
        self.left_to = self.left_to or ("" if acts else self.who())
        if begins and not self.first:
            self.stood_in = True
        if acts and not self.was_zero and threading.get_ident() == self._thread and self.between_steps():
            self.was_zero = self.late = True  # rank 0 was lost since the last step: its block needs its variables
            self.stands_up()
        return acts

    def settle(self) -> None:
        """A step is complete: who stands in for the first one from here on has what that one has."""
        acts, self.late, self.left_to = self.zero, False, ""
        if acts == self.was_zero:
            return
        self.was_zero = acts
        if acts:
            self.stands_up()
            return
        self.acted = self.changed = False  # what is here is not rank 0's any more
        if not self.first:
            for one in self.objects:
                one.give_back()

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """In here it does not change who is 0: work that is begun by halves would be done twice."""
        before, self._held = self._held, True
        try:
            yield
        finally:
            self._held = before

    def rank(self) -> Rank:
        """Our number, for the script."""
        _make_known()
        return Rank(self.number, self)

    def may_save(self) -> bool:
        """False on a first worker that has a saver, while another one answers 0: it catches up, say."""
        return self.zero or not self.first

    def changes(self) -> None:
        """What follows stands under a test for a rank, and changes variables."""
        self.changed = self.changed or (self.turn() is None and self._acts())

    def stands_in(self, made: str = "") -> bool:
        """Something under a test for a rank has failed: True if that is only since we are not rank 0 by right.

        Args:
            made: the test is for this variable instead. A first worker that catches up uses its saver, too.
        """
        turn = self.turn()
        stands_in = self.stood_in and self._acts() if turn is None else turn == 0
        if made:
            stands_in = self.was_zero and any(one.has_filled(made) for one in self.objects)
        if self.first or not stands_in:
            return False
        error = sys.exc_info()[1]
        assert error is not None
        script_misuse.tell(
            "stands in",
            f"rank 0 is away, and what it does failed here ({one_line(error)}): it is left out until it is back",
        )
        return True


class Rank(int):
    """A number that is 0 on exactly one worker at any time, whoever it was when the script asked for it."""

    _ranks: Ranks

    def __new__(cls, value: int, ranks: Ranks) -> Rank:
        """An ordinary number besides."""
        made = super().__new__(cls, value)
        made._ranks = ranks
        return made

    def _now(self) -> int:
        turn = self._ranks.turn()
        if turn is not None:
            return turn
        if self._ranks.zero:
            return 0
        return int(self) or 1

    def __eq__(self, other: object) -> Any:
        """Whether we are that one, asked whenever the answer is used."""
        if isinstance(other, int) and int(other) == 0:
            return Answer(self._ranks, zero=True)
        return self._now() == other

    def __ne__(self, other: object) -> Any:
        """See `__eq__`."""
        if isinstance(other, int) and int(other) == 0:
            return Answer(self._ranks, zero=False)
        return self._now() != other

    def __hash__(self) -> int:
        """That of the number."""
        return int.__hash__(self)

    def __bool__(self) -> bool:
        """`if not rank:`."""
        return self._now() != 0

    def __lt__(self, other: int) -> bool:
        """`rank < 1`."""
        return self._now() < other

    def __le__(self, other: int) -> bool:
        """`rank <= 0`."""
        return self._now() <= other

    def __gt__(self, other: int) -> bool:
        """`rank > 0`."""
        return self._now() > other

    def __ge__(self, other: int) -> bool:
        """`rank >= 1`."""
        return self._now() >= other

    def __add__(self, other: int) -> int:
        """`seed + rank`: as rank 0 has it, for its weights are those that all processes begin with.

        `node * gpus + gpu` is a rank as well, on the first node: a 0 that may not be rank 0.
        """
        total = other + self._ranks.summand()
        return total if other else Rank(total, self._ranks)

    __radd__ = __add__

    def __mod__(self, other: int) -> Any:
        """`rank % gpus_per_node == 0`: true for rank 0 whatever it is."""
        return Rank(int(self) % other, self._ranks) if int(self) < other else int(self) % other

    def __reduce__(self) -> tuple[Any, ...]:
        """A plain number elsewhere."""
        return int, (int(self),)


class Answer(int):
    """`rank == 0`, kept by the script in a variable: true whenever it is."""

    _ranks: Ranks
    _zero: bool

    def __new__(cls, ranks: Ranks, *, zero: bool) -> Answer:
        """As a number it is what it was at first."""
        made = super().__new__(cls, (ranks.first is zero))
        made._ranks, made._zero = ranks, zero
        return made

    def __bool__(self) -> bool:
        """Asked each time."""
        return self._ranks.zero is self._zero

    def __eq__(self, other: object) -> bool:
        """`is_main == True`."""
        return bool(self) == other

    def __ne__(self, other: object) -> bool:
        """See `__eq__`."""
        return bool(self) != other

    def __hash__(self) -> int:
        """That of the number."""
        return int.__hash__(self)

    def __repr__(self) -> str:
        """As a truth value."""
        return repr(bool(self))

    def __reduce__(self) -> tuple[Any, ...]:
        """A plain truth value elsewhere."""
        return bool, (bool(self),)


def _make_known() -> None:
    """Configurations that take values of certain types only, and no others made of them: a rank is an `int` there."""
    settings = sys.modules.get("yacs.config")
    types = getattr(settings, "_VALID_TYPES", None)
    if isinstance(types, set):
        types |= {Rank, Answer}
    yaml = sys.modules.get("yaml")
    for name in ("SafeDumper", "Dumper", "CSafeDumper", "CDumper"):
        dumper = getattr(yaml, name, None)
        if dumper is not None and Rank not in dumper.yaml_representers:
            dumper.add_representer(Rank, lambda made, value: made.represent_int(int(value)))
            dumper.add_representer(Answer, lambda made, value: made.represent_bool(bool(value)))
