"""Text as bytes, also where it is no Unicode: to the system, file names and arguments are bytes of any value.

Python has a byte that is no UTF-8 as a lone surrogate (PEP 383). No strict encoder takes such a text, so whatever holds
names is encoded here: `errors=BYTES` for streams and msgpack, `to_json` and `from_json` for files and the environment.
"""

from __future__ import annotations

import codecs
import json
import sys
from typing import Any, TextIO, TypeVar

import msgspec

T = TypeVar("T")
BYTES = "reknit.bytes"
"""Error handler: a byte that Python has as a surrogate is that byte again; what no encoding has is spelled out."""


def _as_bytes(error: UnicodeError) -> tuple[str | bytes, int]:
    if not isinstance(error, UnicodeEncodeError):
        return codecs.lookup_error("surrogateescape")(error)
    found = b"".join(
        bytes([ord(char) - 0xDC00]) if "\udc80" <= char <= "\udcff" else char.encode("ascii", "backslashreplace")
        for char in error.object[error.start : error.end]
    )
    return found, error.end


codecs.register_error(BYTES, _as_bytes)


def for_os(text: str) -> str:
    """Return a file name or an environment value from a message in a form that this process's locale can encode.

    In an ASCII locale, Python represents each non-ASCII byte as a surrogate. If those bytes are valid UTF-8, decoding a
    message turns them into characters that the locale cannot encode. This function restores the surrogates.
    """
    encoding = sys.getfilesystemencoding()
    try:
        text.encode(encoding, "surrogateescape")
    except UnicodeEncodeError:
        return text.encode("utf-8", BYTES).decode(encoding, "surrogateescape")
    return text


def to_json(value: msgspec.Struct, *, indent: int | None = None) -> bytes:
    """Encode a struct as JSON; a byte of a name that is no UTF-8 is written as Python has it, as half a pair."""
    return json.dumps(msgspec.to_builtins(value), indent=indent).encode()


def from_json(data: bytes | str, kind: type[T]) -> T:
    """Decode what `to_json` wrote.

    Raises:
        ValueError: not JSON, or not such a struct; the text names the place.
    """
    try:
        plain: Any = json.loads(data)
    except RecursionError:
        raise ValueError("it is nested too deep") from None
    return msgspec.convert(plain, kind, str_keys=True)


def as_they_come(*streams: TextIO | None) -> None:
    """Let streams of text pass on any bytes, whatever the locale: then output looks as it would without us."""
    for stream in streams:
        if stream is not None and hasattr(stream, "reconfigure"):
            stream.reconfigure(encoding="utf-8", errors=BYTES)
