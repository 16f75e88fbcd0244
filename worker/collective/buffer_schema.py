"""What a flat buffer holds, as bytes that travel with its shape: names, types and sizes, in the order of the layout.

Workers of one step must hold the same; who applies a result of other contents finds its parameters by their names.
"""

from __future__ import annotations

import dataclasses
import zlib
from collections.abc import Sequence

from reknit.runtime import msgpack_codec
from reknit.runtime.errors import MALFORMED, ReknitError, WireError

GRADIENT = "gradient"


@dataclasses.dataclass(frozen=True, slots=True)
class Item:
    """One tensor's part of the flat buffer."""

    name: str  # of the parameter or buffer
    dtype: str  # of it, without the `torch.`
    shape: tuple[int, ...]  # of it
    how: str = GRADIENT  # `gradient`, or the way in which a module's buffer is merged

    @property
    def words(self) -> str:
        """Type and size, to be read."""
        return f"{self.dtype} {self.shape}"


def pack(items: Sequence[Item]) -> bytes:
    """Bytes of the contents."""
    return zlib.compress(msgpack_codec.pack([[i.name, i.dtype, list(i.shape), i.how] for i in items]), 1)


def unpack(data: bytes) -> tuple[Item, ...]:
    """Decode `pack`. Raises WireError: the bytes do not fit."""
    try:
        plain = msgpack_codec.unpack(msgpack_codec.inflate(data)) if data else []
        return tuple(Item(str(n), str(d), tuple(map(int, s)), str(h)) for n, d, s, h in plain)
    except MALFORMED as error:
        raise WireError(f"the contents of a flat buffer do not fit: {error}") from error


def difference(here: bytes, there: bytes) -> str:
    """Return the first difference in words; empty if there is none."""
    ours, theirs = ({item.name: item for item in unpack(data)} for data in (here, there))
    for name in sorted({*ours, *theirs}):
        mine, other = ours.get(name), theirs.get(name)
        if mine == other:
            continue
        if mine is None or other is None:
            item, where = (
                (other, "by the others and not here") if mine is None else (mine, "here and not by the others")
            )
            assert item is not None
            doing = "is trained" if item.how == GRADIENT else "is kept as a buffer"
            return f"{name} {doing} {where}"
        return f"{name} is {mine.words} here and {other.words} there"
    return "" if here == there else "their order differs"


class ContentsDiffer(ReknitError):
    """This worker's slots hold other things than those that they are to be added to."""

    def __init__(self, step: int, own: bytes, told: bytes) -> None:
        super().__init__(
            f"workers train different things in step {step}: {difference(own, told)}",
            hint="what is trained must depend on nothing but the step, or on tracked state",
        )
