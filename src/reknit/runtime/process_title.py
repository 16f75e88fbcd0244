"""What `ps` shows of a process, so that nobody ends the wrong one.

All of a node's processes are Python, and one that is forked has the command line of what has forked it.
"""

from __future__ import annotations

import contextlib
import os
from importlib import import_module

_KEEP_ENVIRON = "SPT_NOENV"


def be(title: str) -> None:
    """Name this process, such as `reknit worker job/node-0 train.py`; it works as well without a name."""
    # the first call would write over /proc/PID/environ, by which a dead worker's own processes are found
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
