"""The collectives of a recovery: an all-gather, and a broadcast of a stored all-reduce result."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.large_buffers import Buffer
from reknit.network.links.frames import Header, Kind
from reknit.network.links.link import Link, LinkBroken
from reknit.worker.reduction.flat_layout import Shape

from .step_agreement import Committed

# The two passes of an all-gather around the ring.
_COLLECT = 1
_DISTRIBUTE = 2


def all_gather(
    position: int, size: int, previous: Link | None, following: Link | None, item: Any
) -> list[Any]:
    """All-gather one value from each worker, and return the values in ring order.

    A message is passed around the ring twice. The first pass collects the values, and the second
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


def _send(link: Link, lap: int, items: list[Any]) -> None:
    link.send(Kind.TOKEN, 0, lap, len(items), msgpack_codec.pack(items))


def _receive(link: Link, lap: int, count: int) -> list[Any]:
    header = link.receive_header()
    if header.kind is not Kind.TOKEN or header.piece != lap:
        raise LinkBroken(
            "previous",
            f"protocol error: received {header}, expected the all-gather message of round {lap}",
        )

    try:
        items = msgpack_codec.unpack(link.receive_payload(header))
    except WireError as error:
        raise LinkBroken("previous", str(error)) from error

    if not isinstance(items, list) or len(items) != count:
        raise LinkBroken(
            "previous",
            f"protocol error: the all-gather message of round {lap} does not contain {count} "
            "entries",
        )
    return items


def send_result(following: Link, committed: Committed, buffer: Buffer, shape: Shape) -> int:
    """Resend a result to the next worker, and return the sequence number of the last frame."""
    payload = msgpack_codec.pack([msgpack_codec.encode(committed), shape.encode()])
    ticket = following.send(Kind.RESEND, committed.step, 0, 0, payload)
    for number, chunk in enumerate(shape.chunks(), 1):
        ticket = following.send(
            Kind.RESEND, committed.step, number, 0, buffer.data[chunk.start : chunk.end]
        )
    return ticket


def receive_result(
    previous: Link, following: Link | None, step: int, take: Callable[[Shape], Buffer]
) -> tuple[Committed, int, Buffer, Shape]:
    """Receive the resent all-reduce result of `step`, and forward it to `following` if given.

    Returns:
        The step's metadata, the sequence number of the last forwarded frame (0 if there is none),
        the buffer from `take` that contains the result, and its layout.
    """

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
        ticket = following.send(Kind.RESEND, step, 0, 0, payload)

    buffer = take(shape)
    for number, chunk in enumerate(shape.chunks(), 1):
        header = next_header(number)
        view = buffer.data[chunk.start : chunk.end]
        if header.length != len(view):
            raise LinkBroken(
                "previous", f"protocol error: received {header.length} bytes, expected {len(view)}"
            )
        previous.receive_into(view)
        if following is not None:
            ticket = following.send(Kind.RESEND, step, number, 0, view)
    return committed, ticket, buffer, shape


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
