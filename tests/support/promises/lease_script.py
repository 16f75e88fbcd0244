"""Processes 20 items in shards of two. The first worker that takes item 8 kills itself."""

import os
import signal
from pathlib import Path

import reknit

for shard in reknit.lease("items", list(range(20)), size=2):
    if shard[0] == 8 and not Path("killed").exists():
        Path("killed").write_text(str(os.getpid()))
        os.kill(os.getpid(), signal.SIGKILL)
    for item in shard:
        Path("done", f"{item}.{os.getpid()}").touch()
