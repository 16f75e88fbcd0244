"""The collectives of a recovery: an all-gather, and a broadcast of a stored all-reduce result.

A failure can interrupt an all-reduce after only some workers have committed the step. On the
rebuilt ring, the workers compare their progress with `all_gather`. A worker that has the result
then calls `send_result`, and the workers that lack it call `receive_result`.

`Link.send` may only queue a frame. The *ticket* that it returns lets the caller find out when the
frame has been sent, and its buffer may be reused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from reknit.network.links.frames import Header, Kind
from reknit.network.links.link import Link, LinkBroken

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.large_buffers import Buffer
from reknit.worker.reduction.flat_layout import Shape

from .step_agreement import Committed

# The two rounds of an all-gather around the ring.
_COLLECT = 1
_DISTRIBUTE = 2


def all_gather(
    position: int, size: int, previous: Link | None, following: Link | None, item: Any
) -> list[Any]:
    """All-gather one value from each worker, and return the values in ring order.

    A message travels around the ring twice. The first round collects the values, and the second
    distributes them.
    """
    if size == 1 or previous is None or following is None:
        return [item]
    if position == 0:
        _send(following, _COLLECT, [item])
        items = _receive(previous, _COLLECT, count=size)
        _send(following, _DISTRIBUTE, items)
        return items

    earlier_items = _receive(previous, _COLLECT, count=position)
    _send(following, _COLLECT, [*earlier_items, item])
    items = _receive(previous, _DISTRIBUTE, count=size)
    if position < size - 1:
        _send(following, _DISTRIBUTE, items)
    return items


def _send(link: Link, round_number: int, items: list[Any]) -> None:
    link.send(
        Kind.TOKEN,
        step=0,
        piece=round_number,
        coverage=len(items),
        payload=msgpack_codec.pack(items),
    )


def _receive(link: Link, round_number: int, count: int) -> list[Any]:
    header = link.receive_header()
    if header.kind is not Kind.TOKEN or header.piece != round_number:
        raise LinkBroken(
            "previous",
            f"protocol error: received {header}, expected the all-gather message of round "
            f"{round_number}",
        )

    try:
        items = msgpack_codec.unpack(link.receive_payload(header))
    except WireError as error:
        raise LinkBroken("previous", str(error)) from error

    if not isinstance(items, list) or len(items) != count:
        raise LinkBroken(
            "previous",
            f"protocol error: the all-gather message of round {round_number} does not contain "
            f"{count} entries",
        )
    return items


class ResentResult(NamedTuple):
    """An all-reduce result that the previous worker has sent again."""

    committed: Committed
    ticket: int  # From `Link.send`, for the last forwarded frame. It is 0 if there is none.
    buffer: Buffer
    shape: Shape


def _resend(link: Link, step: int, number: int, payload: bytes | memoryview) -> int:
    """Send a frame of a result, and return its ticket. Frame 0 has the metadata."""
    return link.send(Kind.RESEND, step=step, piece=number, coverage=0, payload=payload)


def send_result(following: Link, committed: Committed, buffer: Buffer, shape: Shape) -> int:
    """Resend a result to the next worker, and return the ticket of the last frame."""
    payload = msgpack_codec.pack([msgpack_codec.encode(committed), shape.encode()])
    ticket = _resend(following, committed.step, 0, payload)
    for number, chunk in enumerate(shape.chunks(), 1):
        ticket = _resend(following, committed.step, number, buffer.data[chunk.start : chunk.end])
    return ticket


def receive_result(
    previous: Link, following: Link | None, step: int, allocate: Callable[[Shape], Buffer]
) -> ResentResult:
    """Receive the resent all-reduce result of `step`, and forward it to `following` if given."""

    def next_header(number: int) -> Header:
        header = previous.receive_header()
        if (header.kind, header.step, header.piece) != (Kind.RESEND, step, number):
            raise LinkBroken(
                "previous",
                f"protocol error: received {header}, expected chunk {number} of the result of "
                f"step {step}",
            )
        return header

    payload = previous.receive_payload(next_header(0))
    committed, shape = _decode_result_header(step, payload)
    ticket = 0
    if following is not None:
        ticket = _resend(following, step, 0, payload)

    buffer = allocate(shape)
    for number, chunk in enumerate(shape.chunks(), 1):
        header = next_header(number)
        view = buffer.data[chunk.start : chunk.end]
        if header.length != len(view):
            raise LinkBroken(
                "previous", f"protocol error: received {header.length} bytes, expected {len(view)}"
            )
        previous.receive_into(view)
        if following is not None:
            ticket = _resend(following, step, number, view)
    return ResentResult(committed, ticket, buffer, shape)


def _decode_result_header(step: int, payload: bytes) -> tuple[Committed, Shape]:
    try:
        packed, shape = msgpack_codec.unpack(payload)
        committed: Committed = msgpack_codec.decode(packed, Committed)
        shape = Shape.decode(shape)
    except (WireError, TypeError, ValueError) as error:
        raise LinkBroken("previous", f"invalid resent result: {error}") from error

    if committed.step != step:
        raise LinkBroken(
            "previous",
            f"protocol error: received the result of step {committed.step}, expected step {step}",
        )
    return committed, shape
