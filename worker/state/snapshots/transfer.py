"""Copies snapshot files between a rank and the agent of another node, over authenticated links.

A request is a dictionary, in which one key selects the operation:

* "put" names a file, whose "size" bytes follow. An empty reply acknowledges them.
* "get" names a file. The reply is "size" raw bytes from its "offset".
* "list" requests the headers. The reply has their "size", and the encoded headers follow.
* "call" carries bytes for the agent, whose response is in "reply".
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence

from reknit._utils import memfd, msgpack_codec
from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import RunContext
from reknit.events import Member
from reknit.network.links import peer_connection
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_authentication import Hello

from .parts import Part

PURPOSE = "snapshot"


def connect(context: RunContext, node: str, address: str) -> socket.socket:
    """Connect to the agent of ``node``.

    Raises:
        OSError: If the connection fails.
        ReknitError: If the connection is refused, or authentication fails.
    """
    peer = Member(worker=node, incarnation=0, node=node, pid=0, address=address)
    hello = Hello(
        job=context.job, purpose=PURPOSE, generation=0, worker=context.node, incarnation=0, to=node
    )
    return peer_connection.connect(
        peer, hello, context.secret, cancelled=lambda: False, tls=MutualTls.of(context)
    )


def is_unresponsive(error: OSError | ReknitError) -> bool:
    """Return whether a request has failed without any response from the node."""
    return not isinstance(error, ReknitError | ConnectionRefusedError)


def put(connection: socket.socket, name: str, contents: Sequence[bytes | memoryview]) -> None:
    """Send a snapshot file to another node's agent, and wait for the acknowledgment."""
    peer_connection.send(connection, {"put": name, "size": sum(map(len, contents))})
    for piece in contents:
        peer_connection.send_bytes(connection, memoryview(piece))
    peer_connection.receive(connection)


def get(connection: socket.socket, name: str, offset: int, target: memoryview) -> None:
    """Read a byte range of a snapshot file on another node into ``target``."""
    peer_connection.send(connection, {"get": name, "offset": offset, "size": len(target)})
    peer_connection.receive_into(connection, target)


def list_parts(connection: socket.socket) -> dict[str, Part]:
    """Return the header of each complete snapshot file on another node, by name."""
    peer_connection.send(connection, {"list": True})
    encoded = bytearray(peer_connection.receive(connection)["size"])
    peer_connection.receive_into(connection, memoryview(encoded))
    parts: dict[str, Part] = msgpack_codec.decode(bytes(encoded), dict[str, Part])
    return parts


def call(context: RunContext, node: str, address: str, request: bytes) -> bytes:
    """Send a request to the agent of ``node``, and return its reply.

    Raises the errors of :func:`connect`.
    """
    with connect(context, node, address) as connection:
        peer_connection.send(connection, {"call": request})
        return bytes(peer_connection.receive(connection)["reply"])


def serve(
    connection: socket.socket,
    hold: Callable[[str, int], None],
    borrow: Callable[[str], int],
    reply: Callable[[bytes], bytes],
    parts: Callable[[], dict[str, Part]],
) -> None:
    """Serve requests to store and read snapshot files.

    Raises an exception when the connection closes.

    Args:
        connection: An authenticated connection.
        hold: Takes ownership of the descriptor of a file that has arrived completely.
        borrow: Returns a new descriptor for a file.
        reply: Returns the reply to a :func:`call`.
        parts: Returns the result of :func:`list_parts`.
    """
    buffer = memoryview(bytearray(peer_connection.SLICE_BYTES))
    while True:
        request = peer_connection.receive(connection)
        if "call" in request:
            peer_connection.send(connection, {"reply": reply(request["call"])})
        elif "list" in request:
            encoded = msgpack_codec.encode(parts())
            peer_connection.send(connection, {"size": len(encoded)})
            peer_connection.send_bytes(connection, memoryview(encoded))
        elif "put" in request:
            with os.fdopen(memfd.create("reknit-replica"), "r+b") as file:
                _receive_file(connection, file.fileno(), request["size"], buffer)
                hold(request["put"], os.dup(file.fileno()))
                peer_connection.send(connection, {})
        else:
            with os.fdopen(borrow(request["get"]), "r+b") as file:
                _send_range(connection, file.fileno(), request["offset"], request["size"], buffer)


def _receive_file(
    connection: socket.socket, descriptor: int, size: int, buffer: memoryview
) -> None:
    for position in range(0, size, len(buffer)):
        piece = buffer[: size - position]
        peer_connection.receive_into(connection, piece)
        written = 0
        while written < len(piece):  # If memory is exhausted, the call after a short write raises.
            written += os.pwrite(descriptor, piece[written:], position + written)


def _send_range(
    connection: socket.socket, descriptor: int, offset: int, size: int, buffer: memoryview
) -> None:
    for position in range(0, size, len(buffer)):
        piece = buffer[: size - position]
        count = os.preadv(descriptor, [piece], offset + position)
        # A memory file returns fewer bytes only at its end. The reply has a fixed size, so zeros
        # replace the missing data, which the reader's checksum then rejects.
        piece[count:] = bytes(len(piece) - count)
        peer_connection.send_bytes(connection, piece)
