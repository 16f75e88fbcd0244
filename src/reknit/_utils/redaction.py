"""Removes the messages of exceptions from texts that are stored in the checkpoint directory.

A message can quote a token or a presigned URL, and more people can read that directory than the
event log.
"""

from __future__ import annotations

import re

# reknit's texts quote a script or a library only after a colon, which may be in parentheses.
_QUOTATION = re.compile(r": | \(")
_ERROR_NAME = re.compile(
    r"\b([A-Z][A-Za-z]*)?(Error|Exception|Interrupt|Failed|Timeout)(?=[:;)]|$)"
    r"|out of memory|\bSIG[A-Z]{3,4}\b|\bsignal \d\d?\b|\bexit code \d{1,3}\b"
)


def name_error(text: str) -> str:
    """Return the first exception type or cause of an exit that a text names, if any."""
    match = _ERROR_NAME.search(text)
    return match[0] if match else ""


def redact(text: str) -> str:
    """Shorten one of reknit's texts to its own words, and the type of the error that it quotes."""
    own_words = _QUOTATION.split(text, maxsplit=1)[0]
    name = name_error(text[len(own_words) :])
    return f"{own_words}: {name}" if name else own_words
