"""The values with which a worker describes itself if it is not the main process.

A script uses its process index in two ways. As a number, such as a seed, an offset or a shard, it
must be that of plain ``python`` on all workers, because they compute a single process's result. In
a comparison, it must select the main process. These subclasses of ``int`` do both.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, Self

from reknit._compat.stdlib_internals import calling_frames

# It is unequal to any rank, and above that of the main process, but below the world size of 1.
_OTHER_RANK = 0.5
_LIBRARIES = {"accelerate", "datasets", "peft", "reknit", "torch", "transformers", "trl"}
# These functions of the libraries return the result of a comparison to their caller.
_GUARDS = {
    "is_last_process",
    "is_local_main_process",
    "is_local_process_zero",
    "is_main_process",
    "is_world_process_zero",
    "should_log",
    "should_save",
}


@dataclass
class Role:
    """What the values of this module consult, so that a stored one follows a succession."""

    is_main: bool
    is_local_main: bool
    is_in_setup: bool = True
    compared_at: str = ""  # The script's latest comparison of an index, as `file:line`.
    # Where the script's setup has first learned that this is not the main process.
    differed_at: str = ""

    def note_difference(self, location: str) -> None:
        """Record that a guard has given the script another result than on the main process."""
        if self.is_in_setup:
            self.differed_at = self.differed_at or location


def is_library(module: str) -> bool:
    """Return whether a module is known to test its guards again after a succession."""
    return module.partition(".")[0] in _LIBRARIES


def _script_location(skipped: Collection[str] = ()) -> str:
    """Return the ``file:line`` that has called this module, or "" if that is in a library.

    Args:
        skipped: The functions of libraries whose caller counts instead.
    """
    for frame in calling_frames():
        module = frame.f_globals.get("__name__", "")
        if not is_library(module):
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        if module != __name__ and frame.f_code.co_name not in skipped:
            break
    return ""


class _Number(int):
    """A number that is saved as a plain one, so that the script's files do not need reknit."""

    def __reduce_ex__(self, _: object) -> tuple[Any, ...]:
        return int, (int(self),)

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, _: object) -> Self:
        return self


class Size(_Number):
    """The world size, whose remainders equal each `Index`, as in ``i % size == index``."""

    def __rmod__(self, other: int) -> int:
        return Size(other % int(self))


def _comparison(compare: Callable[[Any, Any], Any]) -> Callable[[Any, object], Any]:
    def method(self: Index, other: object) -> Any:
        if isinstance(other, Size | Index) or not isinstance(other, int):
            return compare(int(self), int(other) if isinstance(other, int) else other)
        if compare is operator.ne and other == -1:  # This asks whether there is a process group.
            return int(self) != other
        role = self.role
        role.compared_at = _script_location() or role.compared_at
        guard = Guard(lambda: self.test(compare, other))
        return guard if role.is_in_setup else bool(guard)

    return method


class Index(_Number):
    """A process index, or the ``local_rank`` of -1."""

    role: Role
    _is_local: bool

    def __new__(cls, value: int, role: Role, *, is_local: bool) -> Self:
        """Create the index that has ``value`` on the main process, or on the local one."""
        index = super().__new__(cls, value)
        index.role, index._is_local = role, is_local
        return index

    def test(self, compare: Callable[[float, int], bool], other: int) -> bool:
        """Compare this index with a number, according to the current role."""
        is_main = self.role.is_local_main if self._is_local else self.role.is_main
        result = compare(int(self) if is_main else _OTHER_RANK, other)
        if self.role.is_in_setup and result != compare(int(self), other):
            self.role.note_difference(_script_location(_GUARDS))
        return result

    def __bool__(self) -> bool:
        return self.test(operator.ne, 0)

    __hash__ = int.__hash__
    __eq__ = _comparison(operator.eq)
    __ne__ = _comparison(operator.ne)
    __lt__ = _comparison(operator.lt)
    __le__ = _comparison(operator.le)
    __gt__ = _comparison(operator.gt)
    __ge__ = _comparison(operator.ge)


class Guard(_Number):
    """The result of a comparison in the setup.

    A script may store it, and use it to decide whether to save its model after the training.
    """

    _holds: Callable[[], bool]

    def __new__(cls, holds: Callable[[], bool]) -> Self:
        """Create a value that calls ``holds`` whenever it is tested."""
        guard = super().__new__(cls, holds())
        guard._holds = holds
        return guard

    def __bool__(self) -> bool:
        return self._holds()

    def __eq__(self, other: object) -> bool:
        return bool(self) == other

    def __ne__(self, other: object) -> bool:
        return bool(self) != other

    def __repr__(self) -> str:
        return repr(bool(self))

    def __reduce_ex__(self, _: object) -> tuple[Any, ...]:
        return bool, (bool(self),)

    __hash__ = int.__hash__
