"""Adds hints to operating system errors, such as a full disk or a resource limit."""

from __future__ import annotations

import errno

from reknit._utils.errors import UsageError

_HINTS = {
    errno.ENOSPC: "free space on that disk, or set REKNIT_HOME and TMPDIR to a different disk",
    errno.EDQUOT: "free space within the quota, or set REKNIT_HOME and TMPDIR to a different disk",
    errno.EROFS: "set REKNIT_HOME to a writable directory",
    errno.EACCES: "set REKNIT_HOME to a writable directory",
    errno.EPERM: "set REKNIT_HOME to a writable directory",
    errno.ENOLCK: "set REKNIT_HOME to a directory on a local disk that supports file locks",
    errno.ENOTSUP: "set REKNIT_HOME to a directory on a local disk that supports file locks",
    errno.EMFILE: "raise the limit on open files, for example with `ulimit -n 4096`",
    errno.ENFILE: "raise the system-wide limit on open files (the sysctl fs.file-max)",
    errno.EAGAIN: (
        "raise the limit on processes and threads with `ulimit -u`, or the container's pids limit"
    ),
    errno.ENOMEM: "free some memory, or raise the container's memory limit",
}


def explain_os_error(error: OSError | RuntimeError) -> UsageError | None:
    """Return an error with a hint for a resource limit or a permission problem, or else None."""
    if isinstance(error, RuntimeError):
        if "start new thread" not in str(error):
            return None
        error = OSError(errno.EAGAIN, "cannot start a new thread")
    if error.errno not in _HINTS:
        return None

    path = f"{error.filename}: " if error.filename else ""
    return UsageError(f"operating system error: {path}{error.strerror}", hint=_HINTS[error.errno])
