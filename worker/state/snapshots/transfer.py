"""Copies snapshot files between a rank and the agent of another node, over authenticated links.

The *agent* is the process that supervises a node's ranks and holds their snapshots in memory. It
runs :func:`serve`, and the other public functions are the client. A connection carries one request
at a time. Braces denote a framed message, and angle brackets denote raw bytes::

    request                                  reply
    {"put": name, "size": n} <n bytes>       {}
    {"get": name, "offset": o, "size": n}    <n bytes>
    {"list": True}                           {"size": n} <n bytes of encoded headers>
    {"call": bytes}                          {"reply": bytes}

There are no error replies. If a request fails, for example because a file does not exist, the agent
closes the connection. The client then raises ``OSError`` or ``ReknitError``, and must reconnect.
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
"""The label in the handshake by which the agent's listener passes a connection to `serve`."""


def connect(context: RunContext, node: str, address: str) -> socket.socket:
    """Return an authenticated connection to the agent of ``node``, which the caller must close.

    Raises:
        OSError: If the connection fails or times out.
        ReknitError: If either end rejects the handshake.
    """
    # The handshake normally identifies a worker process in one membership generation. Snapshots
    # outlive both, so node names replace the worker names, and the numbers are placeholders.
    peer = Member(worker=node, incarnation=0, node=node, pid=0, address=address)
    hello = Hello(
        job=context.job, purpose=PURPOSE, generation=0, worker=context.node, incarnation=0, to=node
    )
    return peer_connection.connect(
        peer, hello, context.secret, cancelled=lambda: False, tls=MutualTls.of(context)
    )


def is_unresponsive(error: OSError | ReknitError) -> bool:
    """Return whether an error may be a temporary outage, such as a timeout, that merits a retry.

    A closed port or a rejected handshake shows that the node is reachable but will not serve.
    """
    return not isinstance(error, ReknitError | ConnectionRefusedError)


def put(connection: socket.socket, name: str, contents: Sequence[bytes | memoryview]) -> None:
    """Send a snapshot file to another node's agent, and wait for the acknowledgment."""
    peer_connection.send(connection, {"put": name, "size": sum(map(len, contents))})
    for piece in contents:
        peer_connection.send_bytes(connection, memoryview(piece))
    peer_connection.receive(connection)


def get(connection: socket.socket, name: str, offset: int, target: memoryview) -> None:
    """Fill ``target`` with the bytes of a snapshot file on another node, from ``offset``.

    Bytes beyond the end of the file arrive as zeros, so the caller must verify a checksum.
    """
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
    """Send an opaque request to the agent of ``node`` on a new connection, and return its reply.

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

    This function ends only with an exception. The caller must then close the connection.

    Args:
        connection: An authenticated connection.
        hold: Receives the name and the descriptor of a file, and takes ownership of the descriptor.
            It is called only for a complete file, so an interrupted transfer replaces nothing.
        borrow: Returns a new descriptor for the named file, which this function closes.
        reply: Returns the reply to a :func:`call`.
        parts: Returns the result of :func:`list_parts`.

    Raises:
        ReknitError: If the client closes the connection, or sends an invalid message.
        OSError: If the connection fails, or if a file does not fit into memory.
        KeyError: If a request has no known operation, or lacks a field.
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
        memfd.write_all(descriptor, piece, position)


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
