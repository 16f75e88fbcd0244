"""Routes the output of ranks like torchrun's ``--log-dir``, ``--redirects`` and ``--tee``.

The log directory has torchrun's layout::

    <log-dir>/<run id>_<random>/attempt_<restart count>/<local rank>/
        stdout.log
        stderr.log
        error.json
"""

from __future__ import annotations

import dataclasses
import os
import select
import string
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

from reknit._utils.background_writer import BackgroundWriter
from reknit.config.child_process_env import RankOptions

STREAM_NAMES = {1: "stdout", 2: "stderr"}
_PREFIX_TEMPLATE = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"
_DEFAULT_PREFIX = "[${role_name}${local_rank}]:"
_ALL_RANKS = -1  # The key of the stream mask that applies to ranks without their own.


@dataclasses.dataclass(frozen=True, slots=True)
class StreamRoute:
    """Whether a rank's stdout or stderr goes to a log file, to the console, or to both."""

    file: bool  # The stream is written to the rank's log file.
    console: bool  # The stream is shown. If it is also written to a file, each line gets a prefix.


def route(options: RankOptions, local_rank: int, stream: int) -> StreamRoute:
    """Return where a rank's stdout (``stream=1``) or stderr (``stream=2``) should be written."""

    def is_selected(masks: Mapping[int, int]) -> bool:
        if options.log_dir == os.devnull:
            return False
        default = masks.get(_ALL_RANKS, 0)
        # In torchrun's masks, the bits 1 and 2 equal the descriptors of stdout and stderr.
        return bool(masks.get(local_rank, default) & stream)

    is_shown = not options.local_ranks_filter or local_rank in options.local_ranks_filter
    if is_selected(options.tee):
        return StreamRoute(file=True, console=is_shown)
    if is_selected(options.redirects):
        return StreamRoute(file=True, console=False)
    return StreamRoute(file=False, console=is_shown)


def line_prefix(
    options: RankOptions, rank: int, local_rank: int, environ: Mapping[str, str]
) -> str:
    """Return the prefix of the lines that ``--tee`` shows."""
    template = string.Template(environ.get(_PREFIX_TEMPLATE) or _DEFAULT_PREFIX)
    return template.safe_substitute(role_name=options.role, rank=rank, local_rank=local_rank)


def create_log_directory(root: str, run_id: str) -> Path:
    """Create and return the log directory of one run on one node."""
    Path(root).mkdir(parents=True, exist_ok=True)
    return Path(tempfile.mkdtemp(prefix=f"{run_id.replace('/', '_')}_", dir=root)).absolute()


class RankOutputWriter:
    """Writes the output of ranks to files and the console in the background, without loss."""

    def __init__(self) -> None:
        self._console = BackgroundWriter("rank-console")
        self._files = BackgroundWriter("rank-files")

    @property
    def full(self) -> bool:
        """Whether so much output is queued that the caller should pause reading from the ranks."""
        return self._console.full or self._files.full

    def write(self, destination: int | Path, data: bytes) -> None:
        """Queue data for a file descriptor, or for appending to a file."""
        if isinstance(destination, Path):
            self._files.submit(lambda: _append(destination, data), len(data))
        else:
            self._console.submit(lambda: _write(destination, data), len(data))

    def flush(self) -> None:
        """Wait until all queued output has been written."""
        self._console.flush()
        self._files.flush()


def _append(path: Path, data: bytes) -> None:
    if not path.parent.is_dir():
        path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab") as file:
        file.write(data)


def _write(destination: int, data: bytes) -> None:
    while data:
        try:
            written = os.write(destination, data)
            data = data[written:]
        except BlockingIOError:  # Another process that shares the console made it non-blocking.
            select.select([], [destination], [])


class RankStream:
    """Forwards a rank's stdout or stderr to the console and to log files.

    Args:
        write: Queues data for a destination.
        console: File descriptor of the console, or ``None`` if the stream is not shown.
        file: The rank's log file, or ``None`` if the stream is not redirected.
        prefix: Prefix for the lines of a stream that is both shown and redirected.
        filters: Such lines are also appended to ``filtered_<stream>.log`` if they contain one of
            these strings.
    """

    def __init__(
        self,
        write: Callable[[int | Path, bytes], None],
        console: int | None,
        file: Path | None,
        prefix: str,
        filters: tuple[str, ...],
    ) -> None:
        self._write = write
        self._console = console
        self._file = file
        self._prefix = os.fsencode(prefix)
        self._filters = [os.fsencode(text) for text in filters]
        self._partial_line = b""
        if file is not None:
            # This creates the file even if the rank prints nothing.
            write(file, b"")

    def __call__(self, data: bytes) -> None:
        """Forward a chunk of a rank's output to the console and log files.

        An empty chunk signals EOF.
        """
        if self._file is None:
            if self._console is not None:
                self._write(self._console, data)
            return
        self._write(self._file, data)
        if self._console is None:
            return

        lines = (self._partial_line + data).splitlines(keepends=True)
        self._partial_line = b""
        if data and not data.endswith((b"\n", b"\r")):
            self._partial_line = lines.pop()
        self._write(self._console, b"".join(self._prefix + line for line in lines))

        matches = [line for line in lines if any(text in line for text in self._filters)]
        if matches:
            filtered = self._file.parent.with_name(f"filtered_{self._file.name}")
            self._write(filtered, b"".join(self._prefix + line for line in matches))
