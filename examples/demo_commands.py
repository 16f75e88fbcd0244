"""How `demo.py` runs `reknit` commands, and reads what they write."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

REKNIT = [str(Path(sys.executable).with_name("reknit"))]
JOB, CALM = "demo", "calm"


class Failed(Exception):
    """The demo could not be played to its end; the text says why."""


class Stage:
    """A home of its own, and the commands that run in it; all of them ended at the exit."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.job = JOB
        # one thread each: the bits of a sum depend on how many threads computed it
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("REKNIT_", "PET_"))}
        self.env |= {"REKNIT_HOME": str(home), "REKNIT_THREADS": "1", "NO_COLOR": "1"}
        self._running: list[subprocess.Popen[str]] = []

    def start(self, *args: str) -> subprocess.Popen[str]:
        """Start a `reknit` command; its output goes into pipes."""
        process = subprocess.Popen(
            [*REKNIT, *args],
            env=self.env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self._running.append(process)
        return process

    def json(self, *args: str) -> Any:
        """Run a `reknit` command to its end; returns the document it wrote."""
        process = self.start(*args, "--json")
        out, err = process.communicate(timeout=60)
        try:
            return json.loads(out)
        except ValueError:
            raise Failed(f"`reknit {' '.join(args)}` exited with {process.returncode}:\n{err.strip()}") from None

    def end(self) -> None:
        """End what still runs: politely, then at once."""
        for process in self._running:
            for patience in (10.0, 5.0):
                if process.poll() is not None:
                    break
                process.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(patience)
            if process.poll() is None:
                process.kill()
                process.wait()


class Lines:
    """The lines of a pipe, collected on a thread as they come."""

    def __init__(self, pipe: Any, show: Callable[[str], None] | None = None) -> None:
        self.all: list[str] = []
        self._show = show
        self._thread = threading.Thread(target=self._read, args=(pipe,), daemon=True)
        self._thread.start()

    def _read(self, pipe: Any) -> None:
        for line in pipe:
            self.all.append(line.rstrip("\n"))
            if self._show:
                self._show(line.rstrip("\n"))

    def settle(self) -> list[str]:
        """All lines, once the pipe has ended."""
        self._thread.join(5.0)
        return self.all
