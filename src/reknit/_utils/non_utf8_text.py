"""Converts between text and bytes that need not be valid UTF-8, such as file names and arguments.

Python represents an undecodable byte as a lone surrogate (PEP 383), which strict encoders reject.
Bytes enter with `errors="surrogateescape"`, as they do in `sys.argv`, and leave with
`errors=BYTES`. JSON holds the surrogates as escapes.
"""

from __future__ import annotations

import codecs
import json
import re
from typing import Any, TypeVar

import msgspec

T = TypeVar("T")
SURROGATE = re.compile("[\ud800-\udfff]")
BYTES = "reknit.bytes"
"""Name of an error handler for encoding, which restores surrogates to their bytes. Unlike
`surrogateescape`, it escapes other unencodable characters, which any exception's message may have.
"""


def _as_bytes(error: UnicodeError) -> tuple[bytes, int]:
    assert isinstance(error, UnicodeEncodeError)
    data = b"".join(
        character.encode(
            "ascii", "surrogateescape" if "\udc80" <= character <= "\udcff" else "backslashreplace"
        )
        for character in error.object[error.start : error.end]
    )
    return data, error.end


codecs.register_error(BYTES, _as_bytes)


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
