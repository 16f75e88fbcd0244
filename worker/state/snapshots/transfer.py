"""Copies snapshot files between a rank and the agent of another node, over reknit's authenticated links."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence

from reknit._utils import memfd, msgpack_codec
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
    hello = Hello(context.job, PURPOSE, 0, context.node, 0, node)
    return peer_connection.connect(
        peer, hello, context.secret, cancelled=bool, made=id, tls=MutualTls.of(context)
    )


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
    buffer = memoryview(bytearray(peer_connection.SLICE))
    while True:
        request = peer_connection.receive(connection)
        if "call" in request:
            peer_connection.send(connection, {"reply": reply(request["call"])})
            continue
        if "list" in request:
            encoded = msgpack_codec.encode(parts())
            peer_connection.send(connection, {"size": len(encoded)})
            peer_connection.send_bytes(connection, memoryview(encoded))
            continue
        size = request["size"]
        descriptor = memfd.create("reknit-replica") if "put" in request else borrow(request["get"])
        with os.fdopen(descriptor, "r+b"):  # Closes the descriptor.
            for at in range(0, size, len(buffer)):
                piece = buffer[: size - at]
                if "put" in request:
                    peer_connection.receive_into(connection, piece)
                    os.pwrite(descriptor, piece, at)
                else:
                    os.preadv(descriptor, [piece], request["offset"] + at)
                    peer_connection.send_bytes(connection, piece)
            if "put" in request:
                hold(request["put"], os.dup(descriptor))
                peer_connection.send(connection, {})
