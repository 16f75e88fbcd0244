"""The server of `support.faulty_file_system`.

Its arguments are the mount point and the directory to mirror.

The server prints a line when it is ready. Each line of its input is a `Fault` as JSON, or `null` to
keep the current fault. It replies with the number of operations that the fault has affected, and
exits at the end of its input.
"""

from __future__ import annotations

import dataclasses
import errno
import json
import os
import re
import signal
import sys
import threading
import time
from pathlib import Path

import mfusepy

_POLL_INTERVAL = 0.05


@dataclasses.dataclass
class Fault:
    hangs: bool = False
    hangs_at: str | None = None
    error: int | None = None
    allocation_error: int | None = None
    unsupported: str | None = None
    bytes_per_second: float | None = None
    affected_operations: int = 0


class Mirror(mfusepy.Operations):
    """Applies the current fault to each operation, and then performs it in the backing
    directory.
    """

    use_ns = True

    def __init__(self, backing: Path) -> None:
        self._backing = backing
        self._fault = Fault()
        self._bandwidth = threading.Lock()

    def init(self, path):
        threading.Thread(target=self._serve_requests, daemon=True).start()

    def _serve_requests(self) -> None:
        try:
            print("ready", flush=True)
            for line in sys.stdin:
                if (fields := json.loads(line)) is not None:
                    self._fault = Fault(**fields)
                print(self._fault.affected_operations, flush=True)
        finally:
            os._exit(0)

    def _apply_fault(self, *, allocates: bool = False) -> None:
        if self._fault.hangs:
            self._fault.affected_operations += 1
        while self._fault.hangs:
            # Unlike NFS, FUSE makes even a killed process wait for the server's reply.
            if _is_caller_killed():
                raise mfusepy.FuseOSError(errno.EINTR)
            time.sleep(_POLL_INTERVAL)
        fault = self._fault
        error = fault.error
        if error is None and allocates:
            error = fault.allocation_error
        if error is not None:
            fault.affected_operations += 1
            raise mfusepy.FuseOSError(error)

    def _reach(self, path: str, *, allocates: bool = False) -> Path:
        """Apply the fault, and return the corresponding path in the backing directory."""
        self._apply_fault(allocates=allocates)
        return self._backing / path.lstrip("/")

    def getattr(self, path, fh=None):
        status = self._reach(path).lstat()
        times = {
            "st_atime": status.st_atime_ns,
            "st_mtime": status.st_mtime_ns,
            "st_ctime": status.st_ctime_ns,
        }
        return _fields(status, "st_") | times

    def statfs(self, path):
        fields = _fields(os.statvfs(self._reach(path)), "f_")
        if self._fault.allocation_error == errno.ENOSPC:
            fields.update(f_bfree=0, f_bavail=0)
        return fields

    def readdir(self, path, fh):
        # The C library skips entries without an inode number.
        with os.scandir(self._reach(path)) as entries:
            return [(entry.name, {"st_ino": entry.inode()}, 0) for entry in entries]

    def mkdir(self, path, mode):
        self._reach(path, allocates=True).mkdir(mode)

    def mknod(self, path, mode, dev):
        os.mknod(self._reach(path, allocates=True), mode, dev)

    def rmdir(self, path):
        self._reach(path).rmdir()

    def unlink(self, path):
        self._reach(path).unlink()

    def rename(self, old, new):
        if self._fault.unsupported == "rename":
            raise mfusepy.FuseOSError(errno.ENOSYS)
        self._reach(old).rename(self._reach(new))

    def link(self, target, source):
        self._reach(target, allocates=True).hardlink_to(self._reach(source))

    def symlink(self, target, source):
        self._reach(target, allocates=True).symlink_to(source)

    def readlink(self, path):
        return str(self._reach(path).readlink())

    def chmod(self, path, mode):
        self._reach(path).chmod(mode)

    def utimens(self, path, times=None):
        now = time.time_ns()
        os.utime(self._reach(path), ns=times or (now, now))

    def truncate(self, path, length, fh=None):
        if self._fault.unsupported == "truncate":
            raise mfusepy.FuseOSError(errno.ENOTSUP)
        os.truncate(self._reach(path), length)

    def create(self, path, mode, flags):
        fault = self._fault
        if fault.hangs_at is not None and fault.hangs_at in Path(path).name:
            fault.hangs = True
        return os.open(self._reach(path, allocates=True), flags & ~os.O_DIRECT, mode)

    def open(self, path, flags):
        return os.open(self._reach(path), flags & ~os.O_DIRECT)  # Python's buffers are not aligned.

    def read(self, path, size, offset, fh):
        self._apply_fault()
        return os.pread(fh, size, offset)

    def write(self, path, data, offset, fh):
        self._apply_fault(allocates=True)
        with self._bandwidth:
            fault = self._fault
            if fault.bytes_per_second is not None:
                fault.affected_operations += 1
                time.sleep(len(data) / fault.bytes_per_second)
        return os.pwrite(fh, data, offset)

    def fsync(self, path, datasync, fh):
        self._apply_fault()

    def release(self, path, fh):
        os.close(fh)


def _fields(result: object, prefix: str) -> dict[str, int]:
    return {name: getattr(result, name) for name in dir(result) if name.startswith(prefix)}


def _is_caller_killed() -> bool:
    """Return whether the calling thread has a pending SIGKILL, as all threads of a terminating
    process have.
    """
    _user, _group, thread = mfusepy.fuse_get_context()
    try:
        status = Path(f"/proc/{thread}/status").read_text()
    except OSError:  # The kernel has made the request in the background.
        return False
    pending = int(re.search(r"SigPnd:\s+(\w+)", status)[1], 16)
    return bool(pending & (1 << (signal.SIGKILL - 1)))


if __name__ == "__main__":
    mount_point, backing_directory = sys.argv[1:]
    os.umask(0)  # The kernel has already applied the caller's mask.
    # Without the kernel's caches, a fault affects the very next operation.
    mfusepy.FUSE(
        Mirror(Path(backing_directory)),
        mount_point,
        foreground=True,
        big_writes=True,
        use_ino=True,
        attr_timeout=0,
        entry_timeout=0,
    )
