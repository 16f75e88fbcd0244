"""The `reknit` command line: argument parsing and output. The work is done in `reknit.launcher`.

* `app` lists the commands and converts every `ReknitError` to a message and an exit code.
* `commands` has one module for each command.
* `options` has the shared options. It generates the flags of `reknit run` from `reknit.config.settings`, so a new flag
  is declared there.
* `status_lines` formats a job's status for `reknit status` and for the full-screen view in `top`.

Starting the CLI must not import torch. Only commands that read tensors import it, when they run.
"""

from __future__ import annotations

import os
import signal
import sys


def _interrupted(_number: int, _frame: object) -> None:
    # nothing has begun yet that would have to be ended, so nothing is unwound
    os.write(2, b"reknit: interrupted\n")
    os._exit(128 + signal.SIGINT)


def _open_streams() -> None:
    """Put /dev/null where a standard stream was closed for us, or the next file opened would get its number."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(number)
        except OSError:
            null = os.open(os.devnull, os.O_RDWR)  # the lowest free number: this one
            os.set_inheritable(null, True)
            setattr(sys, name, open(number, "w" if number else "r", closefd=False))  # noqa: SIM115


def main() -> None:
    """Entry point of the `reknit` command.

    Until all is loaded Ctrl-C ends it at once, with one line; then a verb answers for it itself.
    """
    _open_streams()
    if sys.argv[1:2] == ["run"]:  # These signals are meant for the ranks, which do not exist yet.
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    default = signal.getsignal(signal.SIGINT)
    if default is signal.default_int_handler:
        signal.signal(signal.SIGINT, _interrupted)
    try:
        from .app import main as whole

        whole()
    except KeyboardInterrupt:
        sys.stderr.write("reknit: interrupted\n")
        raise SystemExit(128 + signal.SIGINT) from None


__all__ = ["main"]
