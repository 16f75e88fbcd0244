"""The format numbers of stored data, which docs/reference/stored-formats.md lists.

A JSON file has its number in the top-level field `format`. That is the only part of a file that
all releases agree on, so a reader checks it before it decodes, replaces or deletes anything.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TypeVar

import msgspec

from .errors import MALFORMED, UnsupportedFormat
from .non_utf8_text import from_json
from .version import VERSION

T = TypeVar("T")
FIRST_FORMAT = 1  # Also the format of data without a number.


class NewerFormat(UnsupportedFormat):
    """A later release has written the data, so older data must not be used in its place."""


class _Numbered(msgspec.Struct):
    format: int = FIRST_FORMAT


def format_of(data: bytes) -> int:
    """Return the format of a JSON document. Damage is left for the document's reader to report."""
    try:
        return msgspec.convert(json.loads(data), _Numbered).format
    except MALFORMED:
        return FIRST_FORMAT


def refuse_newer(source: object, found: int, supported: int = FIRST_FORMAT) -> None:
    """Raise `NewerFormat` if this release cannot read the data that `source` names."""
    if found > supported:
        raise NewerFormat(
            f"{source} has format {found}, but reknit {VERSION} supports only format {supported}",
            hint="upgrade reknit to the release that wrote it, or to a later one",
        )


def check_format(data: bytes, source: object, supported: int = FIRST_FORMAT) -> bytes:
    """Return a JSON document unchanged, or raise `NewerFormat`."""
    refuse_newer(source, format_of(data), supported)
    return data


def decode_stored(data: bytes, source: object, kind: type[T]) -> T:
    """Decode a JSON document of the first format, or raise `NewerFormat` or `DecodeError`."""
    return msgspec.json.decode(check_format(data, source), type=kind)


def read_if_valid(file: Path, kind: type[T]) -> T | None:
    """Read a file of `to_json`, or return None if it is missing or damaged."""
    try:
        return from_json(check_format(file.read_bytes(), file), kind)
    except (OSError, ValueError):
        return None
