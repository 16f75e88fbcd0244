"""Where the script is, and what it keeps, on the way to a worker that comes later: into its copy of the state.

The place is that of the loops around the one over the batches; how far that one is follows from the step's number. See
`script_variables` for the values. All of it is as it was when the round began, wherever in it the script is asked.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from types import FrameType
from typing import Any, Protocol

from reknit.core import msgpack_codec
from reknit.core.errors import UsageError
from reknit.worker.script.transfer_untracked_variables import OwnVariables
from reknit.worker.torchrun_script.loops.loop_steering import Around, Position

from . import script_variables


@dataclasses.dataclass(frozen=True, slots=True)
class ScriptPlace:
    """What travels.

    Attributes:
        loops: around the loop over the batches, the outermost first.
        variables: path -> coded value.
        zero: the same of what is otherwise with process 0.
        begun: the values are those after the loop has drawn its item; else those when it asks the loader for it.
        since: step with which the loop over the batches began, which may last for several epochs; -1: it begins anew.
        cycles: see `FastForward`.
        probe: see `DrawPlace.probe`.
        late: see `LateObjects`.
    """

    loops: tuple[Position, ...]
    variables: dict[str, Any]
    zero: dict[str, Any] = dataclasses.field(default_factory=dict)
    begun: bool = False
    since: int = -1
    cycles: bool = False
    probe: int = 0
    late: bytes = b""

    @property
    def behind_epoch(self) -> bool:
        """True if the script had ended with an epoch: nobody has begun the next one."""
        return self.since < 0 and bool(self.loops) and self.loops[0].done


def pack(place: ScriptPlace) -> bytes:
    """Bytes for the way."""
    loops = [[one.loop, one.count, one.value, one.done] for one in place.loops]
    iterator = [place.begun, place.since, place.cycles, place.probe, place.late]
    return msgpack_codec.pack({"loops": loops, "variables": place.variables, "zero": place.zero, "iterator": iterator})


def unpack(data: bytes) -> ScriptPlace:
    """What `pack` was given."""
    held = msgpack_codec.unpack(data)
    loops = tuple(Position(*one) for one in held["loops"])
    return ScriptPlace(loops, dict(held["variables"]), dict(held["zero"]), *held.get("iterator", ()))


def seek(
    around: list[Around], coming: ScriptPlace | None, training: str, *, anew: bool
) -> tuple[Around | None, dict[str, Position]]:
    """Send the outermost loop that is not where the others' is there; returns it, and where those inside must go.

    Args:
        around: the script's loops.
        coming: where the others are.
        training: id of the loop over the batches.
        anew: one that is there already begins its round again, if it can.

    Raises:
        UsageError: the others are in another loop.
    """
    here, there = {one.place.id: one for one in around}, coming.loops if coming is not None else ()
    for number, to in enumerate(there):
        one = here.get(to.loop)
        if one is None or one.loop is None:
            raise UsageError(
                f"the others are in the loop at {to.loop}, and this script trains in another one before",
                hint="reknit can't follow scripts that train in several places: write the loop with the ring's steps "
                "(docs/script.md), or use `reknit run --restart`",
            )
        again = anew and isinstance(one.loop.iterable, range)
        if to.loop != training and (again or not one.loop.position.same(to)):
            one.loop.seek = to
            return one, {inner.loop: inner for inner in there[number + 1 :]}
    return None, {}


def as_now(frame: FrameType) -> Callable[[], None]:
    """Return what undoes later changes of variables: the script's `finally:` is run on the way to another round."""
    return functools.partial(script_variables.put_back, script_variables.keep(frame))


class Draws(Protocol):
    """See `DrawPlace`."""

    expected: int

    def probe(self) -> int:
        """See there."""


class Travelling(OwnVariables):
    """Does for a steered script what `OwnVariables` does for one that goes through the ring's steps itself.

    Args:
        now: gives the place.
        draws: where the script makes its batches itself, if it does.

    Attributes:
        coming: where the script has to go on, since another worker's state, or a checkpoint's, was taken over.
        last: has the values that the run ends with; see `last_state`.
    """

    def __init__(self, now: Callable[[], ScriptPlace], draws: Draws | None = None) -> None:
        super().__init__({}, dict)
        self._now, self._draws = now, draws
        self.coming: ScriptPlace | None = None
        self.last: ScriptPlace | None = None

    def begin(self, frame: FrameType | None) -> None:
        """Nothing to look through: all plain values go along."""

    def enter(self, step: Any, frame: FrameType | None) -> None:
        """The same."""

    def watch(self) -> None:
        """The same."""

    def changed(self, step: int) -> bool:  # noqa: ARG002 - the base's signature
        """What a round changes is put back before the next."""
        return False

    def look(self, frame: FrameType | None) -> None:
        """The same."""

    def stuck(self) -> str:
        """What cannot go along is found by the driver."""
        return ""

    def wants_batch(self, step: int, *, first: bool) -> bool:  # noqa: ARG002 - the base's signature
        """Rounds are given out by the driver."""
        return False

    @property
    def goes_on(self) -> bool:
        """An error in a round is not caught by anything of ours."""
        return False

    def export(self) -> bytes:
        """For a worker that begins in this step."""
        now = self._now()
        if self.last is not None:
            now = dataclasses.replace(self.last, loops=now.loops, since=now.since)
        return pack(dataclasses.replace(now, probe=self._draws.probe() if self._draws else 0))

    def export_before(self) -> bytes:
        """For a checkpoint."""
        return self.export()

    def expect(self, data: bytes) -> None:
        """A state has come from another worker."""
        self.coming = unpack(data) if data else None
        if self._draws is not None:
            self._draws.expected = self.coming.probe if self.coming else 0

    def restore(self, data: bytes) -> None:
        """A state was read from a checkpoint."""
        self.expect(data)

    def take_over(self) -> None:
        """The driver does, when the script is there."""
