"""Appends named moments of rank 0 to `marks.jsonl`."""

import json
import os
import time
from pathlib import Path


def mark(name, step=None):
    if os.environ["RANK"] != "0":
        return
    row = {
        "name": name,
        "step": step,
        "time": time.time(),
        "pid": os.getpid(),
        "attempt": int(os.environ["TORCHELASTIC_RESTART_COUNT"]),
    }
    with Path("marks.jsonl").open("a") as file:
        file.write(json.dumps(row) + "\n")
