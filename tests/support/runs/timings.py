"""Collects the durations that the documentation reports.

No test asserts on them.
"""

from __future__ import annotations

import json
import os
from pathlib import Path


def record(label: str, seconds: float, **details: object) -> None:
    """Append a JSON line to the file that REKNIT_TIMES names, if the variable is set."""
    if file := os.environ.get("REKNIT_TIMES"):
        with Path(file).open("a") as lines:
            print(json.dumps({"label": label, "seconds": round(seconds, 4), **details}), file=lines)
