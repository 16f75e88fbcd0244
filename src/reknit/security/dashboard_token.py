"""Derives the dashboard's view token, which `reknit dashboard` prints to a pipe or a file.

See docs/design/security.md.
"""

from __future__ import annotations

import hmac

TOKEN_FILE = "monitor.token"  # noqa: S105 - a file name


def view_token(token: str) -> str:
    """Return the token that only permits viewing. The access token cannot be computed from it."""
    return "view-" + hmac.digest(token.encode(), b"view", "sha256")[:16].hex()
