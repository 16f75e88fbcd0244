"""Sends and receives the frames of a connection between a worker and a reduction server.

The frames have the header of `links.frames`, with the number of the round in place of the step.
Every payload has a checksum, because no other worker sees the terms that a server receives.
"""

from __future__ import annotations

import contextlib
import socket

from reknit._utils.errors import WireError
from reknit.network.links import frames, peer_connection
from reknit.network.links.frames import Header, Kind


def send(
    sock: socket.socket,
    kind: Kind,
    number: int = 0,
    piece: int = 0,
    payload: bytes | memoryview = b"",
) -> None:
    """Send a frame.

    This waits for as long as the peer applies backpressure, regardless of the socket's timeout.

    Raises:
        OSError: If the connection has failed or was shut down.
    """
    body = memoryview(payload)
    header = Header(
        kind,
        generation=0,
        step=number,
        piece=piece,
        coverage=0,
        length=body.nbytes,
        check=frames.check(body),
    )
    head = memoryview(header.pack())

    while head or body:
        with contextlib.suppress(TimeoutError):
            count = sock.sendmsg([head, body])
            body = body[max(0, count - len(head)) :]
            head = head[count:]


def receive_header(sock: socket.socket) -> Header:
    """Receive the header of the next frame.

    Raises:
        WireError: If the header is malformed.
        Broken: If the peer has closed the connection.
        OSError: If the connection has failed or timed out.
    """
    data = bytearray(frames.HEADER.size)
    peer_connection.receive_into(sock, memoryview(data))
    return frames.unpack(data)


def receive_payload(
    sock: socket.socket, header: Header, expected: tuple[Kind, int, int], into: memoryview
) -> None:
    """Fill `into` with the payload of a frame whose kind, round and chunk must be `expected`.

    It raises the same errors as `receive_header`, and `WireError` if the frame is unexpected or
    corrupted.
    """
    if (header.kind, header.step, header.piece) != expected or header.length != into.nbytes:
        kind, number, piece = expected
        raise WireError(
            f"received {header.kind.name} with {header.length} bytes for chunk {header.piece} of "
            f"round {header.step}, expected {kind.name} with {into.nbytes} bytes for chunk "
            f"{piece} of round {number}"
        )

    peer_connection.receive_into(sock, into)
    if frames.check(into) != header.check:
        raise WireError(f"chunk {header.piece} of round {header.step} was corrupted in transit")
