"""Sets the process title that `ps` shows.

Without titles, a node's processes are hard to distinguish, because forked processes share their
parent's command line.
"""

from __future__ import annotations

import contextlib
import os
from importlib import import_module

_KEEP_ENVIRON = "SPT_NOENV"


def set_title(title: str) -> None:
    """Set a title such as `reknit worker job/node-0 train.py`, if setproctitle is installed."""
    # By default setproctitle overwrites /proc/PID/environ, which is needed to find a dead worker's
    # children.
    before = os.environ.get(_KEEP_ENVIRON)
    os.environ[_KEEP_ENVIRON] = "1"
    try:
        with contextlib.suppress(ImportError):
            import_module("setproctitle").setproctitle(title.encode("utf-8", "replace").decode())
    finally:
        if before is None:
            del os.environ[_KEEP_ENVIRON]
        else:
            os.environ[_KEEP_ENVIRON] = before
