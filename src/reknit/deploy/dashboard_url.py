"""Adds a token to the dashboard's URL.

The token depends on who may be able to read the printed URL.
"""

from __future__ import annotations

from pathlib import Path
from urllib.parse import urlencode

from reknit.security.dashboard_token import view_token


def read_token(file: Path) -> str | None:
    """Return the dashboard's access token, or None if its file is empty or cannot be read."""
    try:
        return file.read_text(encoding="utf-8").strip() or None
    except (OSError, UnicodeDecodeError):
        return None


def with_token(url: str, token: str | None, *, on_terminal: bool, secured: bool) -> str:
    """Return the URL to print.

    A pipe or a file may be a log that other users can read, such as the output file of a Slurm job.
    It therefore receives only the view token, and no token in a secured cluster.
    """
    if token is None:
        return url
    if not on_terminal:
        if secured:
            return url
        token = view_token(token)

    # Browsers do not send the fragment to a server, so it appears in no proxy's log.
    return f"{url}#{urlencode({'token': token})}"
