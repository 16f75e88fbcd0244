"""Encodes file names and command-line arguments that are not valid UTF-8.

Python represents undecodable bytes as lone surrogates (PEP 383), which strict encoders reject. Use
`errors=BYTES` for streams and msgpack, and `to_json` and `from_json` for files and environment
variables.
"""

from __future__ import annotations

import codecs
import json
import sys
from typing import Any, TextIO, TypeVar

import msgspec

T = TypeVar("T")
BYTES = "reknit.bytes"
"""Name of a codec error handler that restores surrogates to their bytes and escapes other
unencodable characters.
"""


def _as_bytes(error: UnicodeError) -> tuple[str | bytes, int]:
    if not isinstance(error, UnicodeEncodeError):
        return codecs.lookup_error("surrogateescape")(error)
    unencodable = error.object[error.start : error.end]
    return b"".join(map(_encode_character, unencodable)), error.end


def _encode_character(character: str) -> bytes:
    try:
        return character.encode("ascii", "surrogateescape")
    except UnicodeEncodeError:
        return character.encode("ascii", "backslashreplace")


codecs.register_error(BYTES, _as_bytes)


def for_os(text: str) -> str:
    """Convert a file name or variable from another process so that this locale can encode it.

    In an ASCII locale, Python represents each non-ASCII byte as a surrogate. If those bytes are
    valid UTF-8, decoding a message turns them into characters that the locale cannot encode. This
    function restores the surrogates.
    """
    encoding = sys.getfilesystemencoding()
    try:
        text.encode(encoding, "surrogateescape")
    except UnicodeEncodeError:
        return text.encode("utf-8", BYTES).decode(encoding, "surrogateescape")
    return text


def to_json(value: msgspec.Struct, *, indent: int | None = None) -> bytes:
    """Encode a struct as JSON, preserving bytes that are not valid UTF-8 as escaped surrogates."""
    return json.dumps(msgspec.to_builtins(value), indent=indent).encode()


def from_json(data: bytes | str, kind: type[T]) -> T:
    """Decode a struct that `to_json` encoded.

    Raises:
        ValueError: If the data is not valid JSON or does not match `kind`.
    """
    try:
        plain: Any = json.loads(data)
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
    return msgspec.convert(plain, kind, str_keys=True)


def pass_through_bytes(*streams: TextIO | None) -> None:
    """Make text streams pass arbitrary bytes through unchanged, regardless of the locale."""
    for stream in streams:
        if stream is not None and hasattr(stream, "reconfigure"):
            stream.reconfigure(encoding="utf-8", errors=BYTES)
