"""Helpers with which `demo.py` runs `reknit` commands and reads their output."""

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
JOB, BASELINE = "demo", "baseline"


class Failed(Exception):
    """Raised if the demo cannot be completed. The message gives the reason."""


class Stage:
    """Runs `reknit` commands with a separate state directory, and stops them when the demo exits."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.job = JOB
        # Use one thread per worker, because results are only bitwise reproducible with the same thread count.
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("REKNIT_", "PET_"))}
        self.env |= {"REKNIT_HOME": str(home), "REKNIT_THREADS": "1", "NO_COLOR": "1"}
        self._running: list[subprocess.Popen[str]] = []

    def start(self, *args: str) -> subprocess.Popen[str]:
        """Start a `reknit` command with its stdout and stderr connected to pipes."""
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
        """Run a `reknit` command with `--json`, and return its parsed output."""
        process = self.start(*args, "--json")
        out, err = process.communicate(timeout=60)
        try:
            return json.loads(out)
        except ValueError:
            raise Failed(
                f"`reknit {' '.join(args)}` exited with {process.returncode}:\n{err.strip()}"
            ) from None

    def spans(self) -> list[dict[str, Any]]:
        """Return the trace spans that the job's processes have written."""
        files = self.home.glob(f"jobs/{self.job}/traces/*.jsonl")
        # The killed worker can leave an incomplete last line.
        return [json.loads(line) for file in files for line in file.read_text().split("\n")[:-1]]

    def end(self) -> None:
        """Stop all running commands, first with SIGTERM and then with SIGKILL."""
        for process in self._running:
            for grace_seconds in (10.0, 5.0):
                if process.poll() is not None:
                    break
                process.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(grace_seconds)
            if process.poll() is None:
                process.kill()
                process.wait()


class Lines:
    """Collects the lines of a pipe in a background thread."""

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
        """Wait for the pipe to close, and return all of its lines."""
        self._thread.join(5.0)
        return self.all
