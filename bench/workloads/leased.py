"""The script of `bench/lease.py`.

It sleeps for each leased shard, and records the time between shards.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import reknit


def main() -> None:
    count, seconds, directory = int(sys.argv[1]), float(sys.argv[2]), Path(sys.argv[3])
    between, last = [], 0.0
    for shard in reknit.lease("bench", range(count)):
        now = time.perf_counter()
        between += [now - last] if last else []
        time.sleep(seconds)
        (number,) = shard
        shard.result = number * number
        last = time.perf_counter()
    (directory / f"worker-{os.getpid()}.json").write_text(json.dumps(between))


if __name__ == "__main__":
    main()
