"""A terminal for tests of debuggers."""

import os
from contextlib import suppress


class Terminal:
    """A pseudo-terminal that records what is written to it."""

    def __init__(self) -> None:
        self.master, self.slave = os.openpty()
        os.set_blocking(self.master, False)
        self._output = b""

    def attach(self, launcher: list[str]) -> list[str]:
        """Return a command that runs the launcher with this terminal as its controlling
        terminal.
        """
        return ["sh", "-c", f'exec "$@" <>{os.ttyname(self.slave)} >&0 2>&0', "sh", *launcher]

    def read(self) -> str:
        """Return all output so far."""
        with suppress(BlockingIOError):
            while chunk := os.read(self.master, 65536):
                self._output += chunk
        return self._output.decode(errors="replace")

    def close(self) -> None:
        os.close(self.master)
        os.close(self.slave)
