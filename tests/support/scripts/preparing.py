"""A worker that has to prepare a file once a machine; the first that tries is killed in the middle."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from reknit.worker.training.once_per_machine import once


def prepare(folder: str) -> None:
    """Build the file in two halves, or wait for it; then it must be whole."""
    place = Path(folder)
    with once("file", folder) as mine:
        if mine:
            (place / f"began-{os.getpid()}").touch()
            with (place / "file").open("w") as file:
                file.write("first half, ")
                file.flush()
                if not (place / "died").exists():
                    (place / "died").touch()
                    os.kill(os.getpid(), signal.SIGKILL)
                time.sleep(0.2)
                file.write("second half")
    (place / f"read-{os.getpid()}").write_text((place / "file").read_text())
