"""Reads the small text files that users write or copy, such as settings, host lists and secrets."""

from __future__ import annotations

from pathlib import Path

from reknit._utils.errors import UsageError

from .limits import MAX_FILE_BYTES


def read_text(file: Path, description: str, hint: str = "") -> str:
    """Return the text of a file, as `decode_text` does. `hint` applies if it cannot be opened."""
    return decode_text(read_bytes(file, description, hint), f"{description} {file}")


def read_bytes(file: Path, description: str, hint: str = "") -> bytes:
    """Return the bytes of a file, up to the first one beyond the limit of `decode_text`."""
    try:
        with file.open("rb") as stream:
            return stream.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        message = f"failed to read {description} {file}: {error.strerror}"
        raise UsageError(message, hint=hint) from error


def decode_text(data: bytes, subject: str) -> str:
    """Return UTF-8 text with Unix line ends and no byte-order mark, or raise `UsageError`."""
    if len(data) > MAX_FILE_BYTES:
        raise UsageError(
            f"{subject} is larger than the limit of {MAX_FILE_BYTES >> 20} MiB",
            hint="check that this is the intended file",
        )
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise UsageError(
            f"{subject} is not UTF-8 text: line {line} has the byte {error.object[error.start]:#x}",
            hint="save the text as UTF-8",
        ) from error
    return text.replace("\r\n", "\n").replace("\r", "\n")
