"""A simulated machine, which has a host, a disk and one program."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from benchlib.soak.disk import Disk
from harness.hosts import Host
from harness.sandbox import Sandbox


class Machine:
    """A machine of the soak test's cluster. Its name is also the tag of its processes.

    Attributes:
        role: `node`, `broker`, `reduction`, `store`, or the name of a service.
        command: The program, which must be set before the machine starts.
        env: The program's additional environment variables.
        log: The file that receives the output of the program.
        signaled: Whether the soak test has signaled the current process, or one of its children, to
            exit.
    """

    def __init__(self, sandbox: Sandbox, directory: Path, role: str, name: str, host: Host) -> None:
        self.role, self.name, self.host = role, name, host
        self.disk = Disk(directory / "machines" / name)
        (self.disk.path / "tmp").mkdir()
        self.command: Sequence[str] = ()
        self.env: Mapping[str, str] = {}
        self.process: subprocess.Popen[str] | None = None
        self.signaled = False
        self._sandbox = sandbox
        self.log = directory / "logs" / f"{name}.log"
        self._holds = 0

    def start(self) -> None:
        """Start the machine's program."""
        path = self.disk.path
        env = {"REKNIT_HOME": str(path / "home"), "TMPDIR": str(path / "tmp"), **self.env}
        command = [*self.host.wrap, *self.command]
        self.process = self._sandbox.spawn(
            command, tag=self.name, log=self.log, variables=env, cwd=path
        ).process
        self.signaled = False

    @property
    def is_running(self) -> bool:
        """Whether the program has started and has not exited."""
        return self.process is not None and self.process.poll() is None

    @property
    def needs_restart(self) -> bool:
        """Whether the program has exited, and no fault keeps the machine down."""
        return self.process is not None and not self.is_running and not self._holds

    def pids(self) -> list[int]:
        """Return all running processes of the machine."""
        return self._sandbox.alive(self.name)

    def kill(self) -> None:
        """Send SIGKILL to all processes of the machine."""
        self.signaled = True
        self._sandbox.kill(self.name)

    def terminate(self) -> None:
        """Send SIGTERM to the machine's program, if it is running."""
        if self.process is not None:
            self.signaled = True
            self.process.terminate()

    @contextlib.contextmanager
    def held_down(self) -> Iterator[None]:
        """Prevent a restart of the program for the duration of the context."""
        self._holds += 1
        try:
            yield
        finally:
            self._holds -= 1
