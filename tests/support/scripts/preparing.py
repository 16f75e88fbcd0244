"""A worker that prepares a file once per machine.

The first worker that tries is killed halfway through.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from reknit.worker.ring.job.process import once


def prepare(directory: str, run_id: str) -> None:
    """Write the file in two halves or wait for another worker to write it, and then record its
    content.
    """
    path = Path(directory)
    with once("file", run_id) as mine:
        if mine:
            (path / f"began-{os.getpid()}").touch()
            with (path / "file").open("w") as file:
                file.write("first half, ")
                file.flush()
                if not (path / "died").exists():
                    (path / "died").touch()
                    os.kill(os.getpid(), signal.SIGKILL)
                time.sleep(0.2)
                file.write("second half")
    (path / f"read-{os.getpid()}").write_text((path / "file").read_text())
