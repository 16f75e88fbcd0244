"""What ranks and agents agree on: the format of a snapshot file, and the requests that copy it.

The agent imports this module, so it must not import torch. A snapshot file consists of::

    | seal | journal | data | header |

The *seal* locates the header, which is a ``Part`` of any size, and has its digest. A writer erases
the seal first and writes it last, so readers need no lock to detect an unfinished write.

An agent serves its files to other nodes, with one request at a time on each connection. Braces
denote a framed message, and angle brackets denote raw bytes::

    request                                  reply
    {"put": name, "size": n} <n bytes>       {}
    {"get": name, "offset": o, "size": n}    <n bytes>
    {"list": True}                           {"size": n} <n bytes of encoded headers>
    {"call": bytes}                          {"reply": bytes}

If a request fails, the agent closes the connection, and the client raises one of ``ERRORS``.
"""

from __future__ import annotations

import os
import re
import socket
import struct
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TypeVar

import xxhash

from reknit._utils import memfd, msgpack_codec
from reknit._utils.errors import ReknitError, WireError
from reknit.config.child_process_env import RunContext
from reknit.network.links import listener
from reknit.network.links.peer_connection import (
    SLICE_BYTES,
    receive,
    receive_into,
    send,
    send_bytes,
)

from .parts import Part

T = TypeVar("T")

SEAL = struct.Struct("<QQQ")  # The offset, the length and the digest of the header.
DATA_OFFSET = 64 * 1024
FILE_NUMBERS = (0, 1)  # The files between which a writer alternates.
PURPOSE = "snapshot"  # The label by which the agent's listener passes a connection to `serve`.
ERRORS = (OSError, ReknitError)
_STAT_BLOCK_BYTES = 512  # The unit of `st_blocks`.
_UNRESPONSIVE_PAUSE = 1.0  # Seconds between attempts to reach a node that does not respond.


def read_header(descriptor: int) -> Part | None:
    """Return the header of a snapshot file, or None if the file has no usable snapshot."""
    with suppress(struct.error, WireError):  # The file is new, or its format is incompatible.
        offset, length, digest = SEAL.unpack(os.pread(descriptor, SEAL.size, 0))
        if offset + length <= os.fstat(descriptor).st_size:  # A partly written seal can have any.
            encoded = os.pread(descriptor, length, offset)
            if xxhash.xxh3_64_intdigest(encoded) == digest:
                return msgpack_codec.decode(encoded, Part)
    return None


def allocated_bytes(descriptors: Iterable[int]) -> int:
    """Return the memory that some snapshot files occupy."""
    return _STAT_BLOCK_BYTES * sum(os.fstat(descriptor).st_blocks for descriptor in descriptors)


def file_name(generation: int, rank: int, number: int) -> str:
    """Return the name under which agents hold one of a rank's snapshot files, or its replica."""
    return f"{generation}-{rank}-{number}"


def owner_of(name: str) -> tuple[int, int] | None:
    """Return the generation and the rank in a :func:`file_name`, or None for any other name."""
    match = re.fullmatch(r"(\d{1,18})-(\d{1,18})-\d+", name)  # 18 digits fit into 64 bits.
    return (int(match[1]), int(match[2])) if match else None


def connect(context: RunContext, node: str, address: str) -> socket.socket:
    """Return an authenticated connection to the agent of ``node``, which the caller must close."""
    return listener.connect(listener.Identity.of(context, context.node), node, address, PURPOSE)


def retry(request: Callable[[], T], deadline: float, pauses: Sequence[float] = ()) -> T:
    """Repeat a request to an unresponsive node until a monotonic time, so an outage costs no steps.

    Any other or later failure uses one of the ``pauses``, or is raised if none remains.
    """
    while True:
        try:
            return request()
        except ERRORS as error:
            has_responded = isinstance(error, ReknitError | ConnectionRefusedError)
            if not has_responded and time.monotonic() < deadline:
                pause = _UNRESPONSIVE_PAUSE
            elif pauses:
                pause, *pauses = pauses
            else:
                raise
        time.sleep(pause)


def put(connection: socket.socket, name: str, contents: Sequence[bytes | memoryview]) -> None:
    """Send a snapshot file, and wait for the acknowledgment."""
    send(connection, {"put": name, "size": sum(map(len, contents))})
    for data in contents:
        send_bytes(connection, memoryview(data))
    receive(connection)


def get(connection: socket.socket, name: str, offset: int, target: memoryview) -> None:
    """Fill ``target`` with a range of a snapshot file. The caller must verify a checksum."""
    send(connection, {"get": name, "offset": offset, "size": len(target)})
    receive_into(connection, target)


def list_parts(context: RunContext, node: str, address: str) -> dict[str, Part]:
    """Return the header of each complete snapshot file on another node, keyed by name."""
    with connect(context, node, address) as connection:
        send(connection, {"list": True})
        encoded = memoryview(bytearray(receive(connection)["size"]))
        receive_into(connection, encoded)
    return msgpack_codec.decode(encoded, dict[str, Part])


def call(context: RunContext, node: str, address: str, request: bytes) -> bytes:
    """Send an opaque request to the agent of ``node``, and return its reply."""
    with connect(context, node, address) as connection:
        send(connection, {"call": request})
        return bytes(receive(connection)["reply"])


def serve(
    connection: socket.socket,
    hold: Callable[[str, int], None],
    borrow: Callable[[str], int],
    reply: Callable[[bytes], bytes],
    parts: Callable[[], dict[str, Part]],
) -> None:
    """Serve requests until one raises ``KeyError`` or one of ``ERRORS``, as at a disconnect.

    Args:
        connection: An authenticated connection, which the caller closes.
        hold: Receives the name and the descriptor of a file, and takes ownership of the descriptor.
            It is called only for a complete file, so an interrupted transfer replaces nothing.
        borrow: Returns a new descriptor for the named file, which this function closes.
        reply: Returns the reply to a :func:`call`.
        parts: Returns the result of :func:`list_parts`.
    """
    buffer = memoryview(bytearray(SLICE_BYTES))
    while True:
        request = receive(connection)
        size = request.get("size", 0)
        ranges = ((start, buffer[: size - start]) for start in range(0, size, SLICE_BYTES))
        if "call" in request:
            send(connection, {"reply": reply(request["call"])})
        elif "list" in request:
            encoded = msgpack_codec.encode(parts())
            send(connection, {"size": len(encoded)})
            send_bytes(connection, memoryview(encoded))
        elif "put" in request:
            with os.fdopen(memfd.create("reknit-replica"), "r+b") as file:
                for start, data in ranges:
                    receive_into(connection, data)
                    memfd.write_all(file.fileno(), data, start)
                hold(request["put"], os.dup(file.fileno()))
            send(connection, {})
        else:
            with os.fdopen(borrow(request["get"]), "r+b") as file:
                for start, data in ranges:
                    count = os.preadv(file.fileno(), [data], request["offset"] + start)
                    # The reply has a fixed size, so zeros replace any bytes beyond the file's end.
                    data[count:] = bytes(len(data) - count)
                    send_bytes(connection, data)
