"""Send the furthest result round again after a break, for the members that lack it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from reknit.events import Range
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError
from reknit.runtime.large_buffers import Buffer
from reknit.worker.links.frames import Header, Kind
from reknit.worker.links.link import Link, LinkBroken

from .pieces import Shape
from .step_agreement import Settled


@dataclasses.dataclass(frozen=True, slots=True)
class Committed:
    """What is known of a committed step besides its sum."""

    # step, generation: the step, and the generation in which it was completed.
    step: int
    generation: int
    owners: tuple[Range, ...]  # who computed which slots
    settled: Settled  # what the step agreed on
    chain: int  # result chain after it
    computed_again: int  # slots that had been orphaned in it
    dead: int = 0  # members of that generation that its ring was closed over


def send(following: Link, committed: Committed, buffer: Buffer, shape: Shape) -> int:
    """Send a result as its donor; returns the last ticket."""
    payload = msgpack_codec.pack([msgpack_codec.encode(committed), shape.encode()])
    ticket = following.send(Kind.RESEND, committed.step, 0, 0, payload)
    for number, piece in enumerate(shape.pieces(), 1):
        ticket = following.send(Kind.RESEND, committed.step, number, 0, buffer.data[piece.start : piece.end])
    return ticket


def receive(
    previous: Link, following: Link | None, step: int, take: Callable[[Shape], Buffer]
) -> tuple[Committed, int, Buffer, Shape]:
    """Receive the result of `step` into a buffer from `take` and pass it on; the ticket is of `following`."""

    def next_header(number: int) -> Header:
        header = previous.receive_header()
        if header.kind is not Kind.RESEND or header.step != step or header.piece != number:
            raise LinkBroken("previous", f"protocol: {header} while piece {number} of result {step} was due")
        return header

    payload = previous.receive_payload(next_header(0))
    committed, shape = _committed(step, payload)
    ticket = following.send(Kind.RESEND, step, 0, 0, payload) if following is not None else 0
    buffer = take(shape)
    for number, piece in enumerate(shape.pieces(), 1):
        header = next_header(number)
        view = buffer.data[piece.start : piece.end]
        if header.length != len(view):
            raise LinkBroken("previous", f"protocol: {header.length} bytes, {len(view)} were due")
        previous.receive_into(view)
        if following is not None:
            ticket = following.send(Kind.RESEND, step, number, 0, view)
    return committed, ticket, buffer, shape


def _committed(step: int, payload: bytes) -> tuple[Committed, Shape]:
    try:
        packed, shape = msgpack_codec.unpack(payload)
        committed: Committed = msgpack_codec.decode(packed, Committed)
        shape = Shape.decode(shape)
    except (WireError, TypeError, ValueError) as error:
        raise LinkBroken("previous", f"result sent again: {error}") from error
    if committed.step != step:
        raise LinkBroken("previous", f"protocol: result of step {committed.step}, {step} was due")
    return committed, shape
