"""The `reknit` command line: argument parsing and output.

Read `app` first. It lists the commands, and imports only the module of the one that is called. The
flags of `run` are generated from `reknit.config.settings`, so a new flag is declared there.

Starting the CLI must not import torch. Only commands that read tensors import it, when they run.
"""

from __future__ import annotations

import os
import signal
import sys

from reknit._utils.imports import prepare_interpreter


def _interrupted(_number: int, _frame: object) -> None:
    # No child process has been started yet, so there is nothing to clean up.
    os.write(2, b"reknit: interrupted\n")
    os._exit(128 + signal.SIGINT)


def _open_streams() -> None:
    """Reopen closed standard streams as /dev/null, so that no file takes their descriptors."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(number)
        except OSError:
            # open() returns the lowest free descriptor, which is `number`.
            null = os.open(os.devnull, os.O_RDWR)
            os.set_inheritable(null, True)
            mode = "r" if name == "stdin" else "w"
            setattr(sys, name, open(number, mode, closefd=False))  # noqa: SIM115


def main() -> None:
    """Run the `reknit` command.

    While modules are being imported, Ctrl-C exits immediately. After that, each command handles
    Ctrl-C itself.
    """
    _open_streams()
    if sys.argv[1:2] == ["run"]:  # These signals are meant for the ranks, which do not exist yet.
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)

    default = signal.getsignal(signal.SIGINT)
    if default is signal.default_int_handler:
        signal.signal(signal.SIGINT, _interrupted)
    try:
        prepare_interpreter()
        from .app import main as run_app

        run_app()
    except KeyboardInterrupt:
        sys.stderr.write("reknit: interrupted\n")
        raise SystemExit(128 + signal.SIGINT) from None


__all__ = ["main"]
