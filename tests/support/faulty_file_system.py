"""A directory that hangs, fails, fills up or slows down on request, as a network file system does.

Example:

    with mount_or_skip(tmp_path / "checkpoints") as storage:
        sandbox.start("run", "--checkpoint-dir", str(storage.path), "train.py", wrap=storage.wrap)
        storage.hang()
        until(storage.affected_operations, "an operation to hang")
        storage.heal()

The directory is a FUSE mirror of an ordinary one. It is mounted in a private mount namespace, and
its server exits with the process that started it, so even a crash leaves no mount and no blocked
process behind. It needs root and libfuse 2.
"""

from __future__ import annotations

import errno
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, Self

_SERVER = Path(__file__).parent / "servers" / "fuse_mirror.py"


class FuseUnavailable(Exception):
    """The file system could not be mounted. The message gives the reason."""


class FaultyFileSystem:
    """A mounted file system, to be used as a context manager. Each fault replaces the previous one.

    Args:
        path: The mount point, which is created if necessary.
        within: The `wrap` of another file system. Commands under this one's `wrap` then see both.

    Attributes:
        path: The mount point. Only commands that run under `wrap` see the file system there.
        wrap: The prefix that runs a command in the mount namespace, with the same PID and working
            directory.
        outside_path: The file system as any other process can reach it. `Path.resolve` makes this
            path useless.
        backing: The ordinary directory that holds the files. No fault affects it.

    Raises:
        FuseUnavailable: If this machine or user cannot mount the file system.
    """

    def __init__(self, path: Path, within: Sequence[str] = ()) -> None:
        self.path = path.absolute()
        self.backing = self.path.with_name(f"{path.name}.backing")
        self.path.mkdir(parents=True, exist_ok=True)
        self.backing.mkdir(exist_ok=True)
        self._server = _start_server(self.path, self.backing, within)
        # Entering a mount namespace resets the working directory.
        self.wrap = (
            "sh",
            "-c",
            f'exec nsenter --mount --target {self._server.pid} env -C "$PWD" "$@"',
            "sh",
        )
        self.outside_path = Path(f"/proc/{self._server.pid}/root{self.path}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self._server.kill()  # The kernel then fails all pending and later operations.
        self._server.communicate()

    def hang(self) -> None:
        """Block all operations.

        As on a hard NFS mount, a fatal signal still ends a blocked process.
        """
        self._request({"hangs": True})

    def hang_at(self, text: str) -> None:
        """Start to hang when a file is created whose name contains the text, such as `manifest`."""
        self._request({"hangs_at": text})

    def fail(self, code: int = errno.EIO) -> None:
        """Fail all operations with an error number."""
        self._request({"error": code})

    def fill(self, code: int = errno.ENOSPC) -> None:
        """Fail the operations that need space.

        With `errno.EDQUOT`, the file system still reports free space.
        """
        self._request({"allocation_error": code})

    def refuse(self, operation: Literal["rename", "truncate"]) -> None:
        """Fail one kind of operation, as some mounted buckets do."""
        self._request({"unsupported": operation})

    def limit_writes(self, bytes_per_second: float) -> None:
        """Limit the rate of all writers together."""
        self._request({"bytes_per_second": bytes_per_second})

    def heal(self) -> None:
        """End the fault. Blocked operations then complete."""
        self._request({})

    def affected_operations(self) -> int:
        """Return how many operations the current fault has blocked, failed or delayed."""
        return self._request(None)

    def _request(self, fault: dict[str, object] | None) -> int:
        print(json.dumps(fault), file=self._server.stdin, flush=True)
        return int(self._server.stdout.readline())


def mount_or_skip(path: Path) -> FaultyFileSystem:
    """Mount a faulty file system, or skip the current test if that is not possible."""
    import pytest  # The benchmarks use this module without pytest.

    try:
        return FaultyFileSystem(path)
    except FuseUnavailable as error:
        pytest.skip(str(error))


def _start_server(path: Path, backing: Path, within: Sequence[str]) -> subprocess.Popen[str]:
    problem = "failed to mount a FUSE file system, which needs root, libfuse 2 and mfusepy"
    command = [
        *within,
        "unshare",
        "--mount",
        "--propagation",
        "private",
        sys.executable,
        "-P",
        _SERVER,
        path,
        backing,
    ]
    log = path.with_name(f"{path.name}.log")
    with log.open("w") as stderr:
        try:
            server = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                text=True,
                start_new_session=True,
            )
        except FileNotFoundError as error:
            raise FuseUnavailable(f"{problem}: {error}") from error
    if not server.stdout.readline():
        server.communicate()
        raise FuseUnavailable(f"{problem}: {log.read_text().strip()}")
    return server
