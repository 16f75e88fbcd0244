"""Looks up the classes of libraries that are optional or slow to import."""

from __future__ import annotations

import sys
from typing import Any


def class_if_imported(module: str, name: str) -> Any:
    """Return a class for use with ``isinstance``, without importing its module.

    A class that has not been imported has no instances. The result is then an empty tuple, for
    which ``isinstance`` is always false.
    """
    return getattr(sys.modules.get(module), name, ())
