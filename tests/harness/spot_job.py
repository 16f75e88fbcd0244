"""A job whose nodes meet through its checkpoint directory."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from harness.checkpoints import carried_files
from harness.job import Job
from harness.sandbox import Sandbox


class SpotJob(Job):
    """Nodes with their own disks and loopback addresses, which share only the checkpoints."""

    def __init__(self, sandbox: Sandbox, *command: str | Path) -> None:
        super().__init__(sandbox, "j")
        self.root = sandbox.directory / "shared"
        self.variables["REKNIT_SECRET"] = "5f0c7d1e9a3b48c6b2e1d4f7a8c90b36"
        self._command = command

    def home(self, node: str) -> Path:
        return self.sandbox.directory / f"home-{node}"

    def add(self, node: str, *more_flags: str) -> None:
        address = f"127.0.0.{2 + len(self.launchers)}"
        flags = ["--nnodes=1:2", "--nproc-per-node=1", "--checkpoint-dir=shared", *more_flags]
        self.launch(
            *flags, "--local-addr", address, *self._command, node=node, variables={"NODE": node}
        )

    def read(self, node: str, *args: str) -> Any:
        command = self.start_command(node, *args, "--job=j", "--json")
        assert command.wait() == 0, command.shown
        return json.loads("\n".join(command.out))

    def wait_for_file(self, name: str) -> None:
        self.wait_for((self.sandbox.directory / name).exists, name)

    def stored(self, kind: str) -> bytes:
        return b"".join(carried_files(self.root, "j", kind).values())

    def describe(self) -> str:
        return "\n".join(command.shown for command in self.launchers.values())
