"""Parses the paths that users give in flags, variables and files.

A damaged path is a valid relative path, so reknit would silently create it in the working
directory, where no later run looks for it.
"""

from __future__ import annotations

import re
from pathlib import Path

from reknit._utils.errors import UsageError
from reknit._utils.formatting import quote_briefly

_SCHEME = r"[a-z][a-z0-9+.-]*"
_URL = re.compile(rf"(?!file:){_SCHEME}://", re.IGNORECASE)
_DAMAGED_URL = re.compile(
    rf"({_SCHEME})?:[/\\]|(s3a?|gc?s|az|abfss?|file|https?)\s*(:|;?//)", re.IGNORECASE
)
_QUOTES = tuple("\"'`\u2018\u2019\u201c\u201d\u201e")
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\ufeff]")


def parse_path(text: str, *, allow_url: bool = False) -> str:
    """Return a path without surrounding whitespace and with `~` expanded, or raise `UsageError`."""
    path = re.sub(r"\Afile://(?=/)", "", text.strip())
    if _CONTROL_CHARACTER.search(path):
        raise _invalid(path, "contains an invisible character; remove it")
    if _URL.match(path):
        if not allow_url:
            raise _invalid(path, "is a URL, not a local path")
    elif _DAMAGED_URL.match(path):
        raise _ambiguous(path, "looks like a damaged URL; write SCHEME://BUCKET/PATH or /PATH")
    elif path.startswith(_QUOTES):
        raise _ambiguous(path, "starts with a quote; remove the quotes")
    elif path.startswith("$"):
        raise _ambiguous(path, "starts with a variable that was not expanded; write its value")
    elif path.startswith("~"):
        try:
            return str(Path(path).expanduser())
        except RuntimeError:
            raise _ambiguous(path, "names an unknown home directory; write the full path") from None
    return path


def _invalid(path: str, problem: str) -> UsageError:
    return UsageError(f"the path {quote_briefly(path)} {problem}")


def _ambiguous(path: str, problem: str) -> UsageError:
    return _invalid(path, f"{problem}, or put ./ in front if this is the real name")
