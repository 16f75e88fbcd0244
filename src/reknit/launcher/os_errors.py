"""What the system refuses, in words: no space, no more files or processes, no right to write. Pure."""

from __future__ import annotations

import errno

from reknit.runtime.errors import UsageError

_TODO = {
    errno.ENOSPC: "make room on that disk, or set REKNIT_HOME and TMPDIR to another one",
    errno.EDQUOT: "make room within the quota, or set REKNIT_HOME and TMPDIR to another disk",
    errno.EROFS: "set REKNIT_HOME to a folder that you may write to",
    errno.EACCES: "set REKNIT_HOME to a folder that you may write to",
    errno.EPERM: "set REKNIT_HOME to a folder that you may write to",
    errno.ENOLCK: "set REKNIT_HOME to a folder on a local disk: files must be locked there",
    errno.ENOTSUP: "set REKNIT_HOME to a folder on a local disk: files must be locked there",
    errno.EMFILE: "allow more open files: ulimit -n 4096",
    errno.ENFILE: "the machine has too many open files: fs.file-max",
    errno.EAGAIN: "allow more processes and threads: ulimit -u, or the pids limit of the container",
    errno.ENOMEM: "there is no memory left: end something, or raise the limit of the container",
}


def refused(error: OSError | RuntimeError) -> UsageError | None:
    """Return an error that says what the system refuses and what to do; None if it is no limit of the system."""
    if isinstance(error, RuntimeError):
        if "start new thread" not in str(error):
            return None
        error = OSError(errno.EAGAIN, "no thread can be started")
    todo = _TODO.get(error.errno or 0)
    if todo is None:
        return None
    about = f"{error.filename}: " if error.filename else ""
    return UsageError(f"the system refuses it: {about}{error.strerror}", hint=todo)
