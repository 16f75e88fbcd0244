"""Converts operating system errors, such as a full disk or a resource limit, into errors with a hint."""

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
    """Return a `UsageError` with a hint if `error` is a resource limit or permission problem, or else None."""
    if isinstance(error, RuntimeError):
        if "start new thread" not in str(error):
            return None
        error = OSError(errno.EAGAIN, "cannot start a new thread")
    hint = _HINTS.get(error.errno or 0)
    if hint is None:
        return None
    about = f"{error.filename}: " if error.filename else ""
    return UsageError(f"operating system error: {about}{error.strerror}", hint=hint)
