"""Connects the output of a node's ranks to the console and to their log directory."""

from __future__ import annotations

import asyncio
import os
import tempfile
from pathlib import Path

from reknit._compat import stdlib_internals
from reknit.config.child_process_env import RankOptions
from reknit.worker.restart import output

from .worker_process import WorkerProcess

STDIN = 0
STDOUT = 1
STDERR = 2


class RankOutput:
    """The console and the log directory of a node in restart mode.

    Attributes:
        console: The file descriptors of the launcher's standard streams, by stream number.
    """

    def __init__(self, options: RankOptions) -> None:
        self.console = options.console or (STDIN, STDOUT, STDERR)
        self._options = options
        self._log_directory: Path | None = None
        self._log_directory_error: OSError | None = None
        self._writer = output.RankOutputWriter()
        self._warnings: set[str] = set()  # Every rank of every attempt sends the same ones.

    async def create_log_directory(self) -> None:
        """Create the directory for the ranks' error files and redirected output.

        As in torchrun, it defaults to TMPDIR.

        A failure is reported when the ranks start, so that the job's other nodes see it.
        """
        options = self._options
        if options.log_dir == os.devnull:
            return
        is_redirected = any(options.redirects.values()) or any(options.tee.values())
        # The agent removes its own temporary directory when it exits, but redirected output must
        # remain.
        default = tempfile.gettempdir() if is_redirected else stdlib_internals.temp_dir()
        try:
            root = options.log_dir or default
            self._log_directory = await asyncio.to_thread(
                output.create_log_directory, root, options.run_id
            )
        except OSError as error:
            self._log_directory_error = error
            return
        if is_redirected and not options.log_dir:
            notice = (
                f"reknit: the ranks' log files are in {self._log_directory}; set --log-dir to "
                "change that\n"
            )
            self._writer.write(self.console[STDERR], os.fsencode(notice))

    def directory_of(self, restart_count: int, local_rank: int) -> Path | None:
        """Return a rank's log directory, or None if log files are disabled.

        Raises:
            OSError: If the node's log directory could not be created.
        """
        if self._log_directory_error is not None:
            raise self._log_directory_error
        if self._log_directory is None:
            return None
        return self._log_directory / f"attempt_{restart_count}" / str(local_rank)

    def route(
        self, running: WorkerProcess, rank: int, local_rank: int, directory: Path | None
    ) -> list[int]:
        """Route a rank's stdout and stderr to the console and to log files.

        Returns the streams (1 or 2) that the rank should write directly to the terminal.
        """
        options = self._options
        prefix = output.line_prefix(options, rank, local_rank, os.environ)
        direct = []
        for stream, pipe, filters in (
            (STDOUT, running.out, options.duplicate_stdout_filters),
            (STDERR, running.err, options.duplicate_stderr_filters),
        ):
            route = output.route(options, local_rank, stream)
            console = self.console[stream] if route.console else None
            file = None
            if route.file and directory is not None:
                file = directory / f"{output.STREAM_NAMES[stream]}.log"
            pipe.forward = output.RankStream(self._writer.write, console, file, prefix, filters)
            # Progress bars and debuggers behave differently unless they write to the terminal
            # themselves.
            is_terminal = console is not None and os.isatty(console)
            if is_terminal and file is None:
                direct.append(stream)
        running.pause_output_while(lambda: self._writer.full)
        return direct

    def warn_once(self, warning: str) -> None:
        """Print a warning on the console, unless it has already been printed."""
        if warning not in self._warnings:
            self._warnings.add(warning)
            self._writer.write(self.console[STDERR], f"reknit: warning: {warning}\n".encode())

    async def flush(self) -> None:
        """Wait until all output has been written."""
        await asyncio.to_thread(self._writer.flush)
