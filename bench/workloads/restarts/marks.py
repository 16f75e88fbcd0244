"""Appends named moments of a process to `marks.jsonl`."""

import json
import os
import time
from pathlib import Path


def mark(name, step=None, **details):
    row = {
        "name": name,
        "step": step,
        "time": time.time(),
        "pid": os.getpid(),
        "attempt": int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")),
    }
    with Path("marks.jsonl").open("a") as file:
        file.write(json.dumps(row | details) + "\n")
