"""The msgpack codec for all network messages. This is the only module that imports msgpack.

Use `encode` and `decode` for typed structs such as events, and `pack` and `unpack` for plain
values. Decoding never executes code or trusts declared sizes. Invalid input raises `WireError` with
the path of the offending field.

msgspec codes structs ten times faster than msgpack, which matters for heartbeats and for each step
of a ring. It supports only UTF-8, so msgpack codes a struct with other bytes in a name or argument.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Callable
from typing import Any, TypeVar, overload

import msgpack
import msgspec

from .errors import WireError, describe_error
from .non_utf8_text import BYTES

T = TypeVar("T")
# Minimum size in bytes at which a message is compressed.
MIN_DEFLATE_BYTES = 4096
# Maximum size in bytes of a decompressed message.
MAX_INFLATED_BYTES = 64 * 1024 * 1024
# First byte of zlib data. In msgpack it is the integer 120, so no struct starts with it.
_DEFLATED = b"\x78"


def pack(value: Any) -> bytes:
    """Serialize plain values (None, bool, int, float, str, bytes, list, tuple, dict) as msgpack."""
    return bytes(msgpack.packb(value, unicode_errors=BYTES))


def unpack(data: bytes | memoryview) -> Any:
    """Deserialize one msgpack value, with arrays as lists.

    Raise `WireError` if the data is invalid.
    """
    try:
        return msgpack.unpackb(data, strict_map_key=False, unicode_errors="surrogateescape")
    except Exception as error:  # msgpack raises several unrelated exception types for invalid data.
        raise WireError(f"not a msgpack message ({describe_error(error)})") from error


def encode(value: Any) -> bytes:
    """Serialize a dataclass or a msgspec struct, such as an event, as msgpack."""
    try:
        return msgspec.msgpack.encode(value)
    except UnicodeEncodeError:
        return pack(plain(value))


@overload
def decode(data: bytes | memoryview, kind: type[T]) -> T: ...
@overload
def decode(data: bytes | memoryview, kind: Any) -> Any: ...
def decode(data: bytes | memoryview, kind: Any) -> Any:
    """Deserialize a struct or tagged union of type `kind`.

    Raise `WireError` if the data does not match it.
    """
    try:
        return _decoder(kind).decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return typed(unpack(data), kind)


_decoder: Callable[[Any], msgspec.msgpack.Decoder[Any]] = functools.cache(msgspec.msgpack.Decoder)


def plain(value: Any) -> Any:
    """Convert a msgspec struct or dataclass to built-in types that msgpack can serialize."""
    return msgspec.to_builtins(value, builtin_types=(bytes, bytearray, memoryview))


def typed(value: Any, kind: type[T] | Any) -> T:
    """Convert deserialized built-in values to type `kind`.

    Raise `WireError` if a field is missing or invalid.
    """
    try:
        result: T = msgspec.convert(value, kind, builtin_types=(bytes,))
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        # Formatting the error raises the latter.
        raise WireError(f"message does not match its schema: {error}") from error
    return result


def deflate(data: bytes) -> bytes:
    """Compress an encoded struct with zlib if it is large, and otherwise return it unchanged.

    A membership event lists all workers and goes to all of them, and its repetitive entries
    compress well.
    """
    if not MIN_DEFLATE_BYTES <= len(data) <= MAX_INFLATED_BYTES:
        return data
    smaller = zlib.compress(data, 1)
    return smaller if len(smaller) < len(data) else data


def inflate(data: bytes) -> bytes:
    """Decompress a zlib-compressed message.

    Uncompressed data is returned unchanged; corrupt data raises `WireError`.
    """
    if data[:1] != _DEFLATED:
        return data
    decompressor = zlib.decompressobj()
    try:
        inflated = decompressor.decompress(data, MAX_INFLATED_BYTES)
    except zlib.error as error:
        raise WireError(f"failed to decompress a message ({error})") from error
    if not decompressor.eof or decompressor.unused_data:
        raise WireError(
            f"a compressed message is malformed or expands to more than {MAX_INFLATED_BYTES} bytes"
        )
    return inflated
