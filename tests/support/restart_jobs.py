"""Real jobs in restart mode whose ranks record each of their starts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from harness.job import Job
from harness.sandbox import Command, Sandbox, until_or_exit

SCRIPT = Path(__file__).parent / "scripts" / "scripted_rank.py"
IDLE_SCRIPT = SCRIPT.with_name("idle_rank.py")
JOB = "scripted"
READY = "ready for fast restarts"
"""What an agent prints when its standbys are ready for the first time."""


def wait_for_worker_process(sandbox: Sandbox, job: str, worker: str) -> None:
    """Wait until a node has joined the job and forked the process of a worker."""
    title = f"reknit worker {job}/{worker}"
    until_or_exit(sandbox.commands, lambda: sandbox.pids(title), f"the process of {worker}", 0.2)


class RestartJob(Job):
    """A job whose nodes all run on this machine."""

    def __init__(self, sandbox: Sandbox, script: Path = SCRIPT) -> None:
        super().__init__(sandbox, JOB)
        self._script = script

    def start_node(self, *flags: str, env: dict[str, str] | None = None) -> Command:
        return self.launch(*flags, self._script, variables=env)

    def ranks(self, restarts: int, size: int) -> list[dict[str, Any]]:
        """Wait until all ranks of an attempt have started, and return and delete what they
        recorded.
        """
        files = [
            self.sandbox.directory / f"started-{restarts}-{size}-{rank}.json"
            for rank in range(size)
        ]
        what = f"{size} ranks after {restarts} restarts"
        self.wait_for(lambda: all(file.exists() for file in files), what, every=0.05)
        records = [json.loads(file.read_text()) for file in files]
        for file in files:
            file.unlink()
        return records

    def command(self, rank: int, code: str) -> None:
        draft = self.sandbox.script("command", code)
        draft.rename(draft.with_name(f"command-{rank}"))

    def status(self) -> dict[str, Any]:
        return self.json("status")

    def finish(self, *launchers: Command, code: int = 0) -> None:
        self.sandbox.open("finish")
        super().finish(*launchers, code=code)
