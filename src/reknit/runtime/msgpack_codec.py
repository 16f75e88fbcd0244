"""Bytes on every wire: msgpack. The only module of the project that imports msgpack.

`encode(struct)` / `decode(bytes, type)` for events and records, `pack` / `unpack` for plain values (ring control
frames, state skeletons). Decoding never runs code and never trusts sizes: a wrong type is a `WireError` that names
the path inside the message.
"""

from __future__ import annotations

import functools
import zlib
from typing import Any, TypeVar

import msgpack
import msgspec

from .errors import WireError
from .non_utf8_text import BYTES

T = TypeVar("T")
LARGE = 4096  # bytes from which on a message is worth deflating
LARGEST = 64 * 1024 * 1024  # bytes that a message may have once it is inflated
_DEFLATED = b"\x78"  # first byte of every deflated message; in msgpack it would be the number 120, and so no struct


def pack(value: Any) -> bytes:
    """Pack plain values (None, bool, int, float, str, bytes, list, tuple, dict) to msgpack bytes."""
    try:
        return bytes(msgpack.packb(value, use_bin_type=True))
    except UnicodeEncodeError:  # it holds a file's name or an argument that is no UTF-8
        return bytes(msgpack.packb(value, use_bin_type=True, unicode_errors=BYTES))


def unpack(data: bytes | memoryview) -> Any:
    """Unpack one msgpack value; lists come back as lists, keys may be of any hashable plain type; else a WireError."""
    try:
        try:
            return msgpack.unpackb(data, raw=False, strict_map_key=False)
        except UnicodeDecodeError:
            return msgpack.unpackb(data, raw=False, strict_map_key=False, unicode_errors=BYTES)
    except Exception as error:  # msgpack raises half a dozen unrelated classes for bad bytes
        raise WireError(f"not a msgpack message ({type(error).__name__}: {error})") from error


def encode(value: Any) -> bytes:
    """Encode a struct of `events`, or any msgspec struct or dataclass."""
    return pack(plain(value))


def decode(data: bytes | memoryview, kind: type[T] | Any) -> T:
    """Decode bytes into `kind`, a struct or a union of tagged ones; a WireError names the path of what does not fit."""
    result: T
    try:
        # in one go, a tenth of the time: services hear thousands of heartbeats a second
        result = _decoder(kind).decode(data)  # type: ignore[arg-type]  # every type is hashable
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        result = typed(unpack(data), kind)  # text that is no UTF-8, or an error in our words
    return result


@functools.cache
def _decoder(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(kind)


def plain(value: Any) -> Any:
    """Return a struct or a dataclass as what `pack` takes."""
    return msgspec.to_builtins(value, builtin_types=(bytes,))


def typed(value: Any, kind: type[T] | Any) -> T:
    """Undo `plain`; a WireError names the path of a field that is missing or of a wrong type."""
    try:
        result: T = msgspec.convert(value, kind, builtin_types=(bytes,))
    except (msgspec.ValidationError, UnicodeEncodeError) as error:  # the latter: it cannot say what it found there
        raise WireError(f"message does not fit its schema: {error}") from error
    return result


def deflate(data: bytes) -> bytes:
    """Return the bytes of a struct deflated if they are many, else as they are.

    A world of a thousand workers has 80 KB and goes to all of them: 10 KB that way, for 0.6 ms here and 0.2 ms there.
    """
    if not LARGE <= len(data) <= LARGEST:
        return data
    smaller = zlib.compress(data, 1)
    return smaller if len(smaller) < len(data) else data


def inflate(data: bytes) -> bytes:
    """Undo `deflate`; bytes that are not deflated come back as they are, broken ones are a WireError."""
    if data[:1] != _DEFLATED:
        return data
    machine = zlib.decompressobj()
    try:
        found = machine.decompress(data, LARGEST)
    except zlib.error as error:
        raise WireError(f"not a deflated message ({error})") from error
    if not machine.eof or machine.unused_data:
        raise WireError(f"not a deflated message of at most {LARGEST} bytes")
    return found
