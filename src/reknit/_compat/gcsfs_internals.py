"""The private API of gcsfs that reknit uses."""

from __future__ import annotations

import types
from typing import Any


def disable_retries(filesystem: Any) -> None:
    """Make a gcsfs file system send each request once.

    gcsfs ignores its `retries` attribute, because a decorator has bound the default. If a release
    lacks that decorator, an outage is merely reported later.
    """
    request = getattr(type(filesystem), "_request", None)
    if undecorated := getattr(request, "__wrapped__", None):
        filesystem._request = types.MethodType(undecorated, filesystem)  # noqa: SLF001
