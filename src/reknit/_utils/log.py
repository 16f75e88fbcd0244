"""Structured logging to stderr, as lines of text or as JSON if `REKNIT_LOG_FORMAT=json`.

Example::

    _log = log.get("bus")
    _log.warning("invalid message", subject=subject)

Logging works without `setup`, which only adds process-wide fields. `REKNIT_LOG_LEVEL` (debug, info,
warning or error) sets the lowest level that is written.

Workers share their process with the user's script, so this module leaves the global configuration
of logging libraries to the script.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import sys
import traceback
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import PurePath

from .background_writer import BackgroundWriter
from .errors import describe_error

FORMAT = "REKNIT_LOG_FORMAT"
LEVEL = "REKNIT_LOG_LEVEL"
_SEVERITY = {"debug": 0, "info": 1, "warning": 2, "error": 3}
_FRAMES = 3  # The number of innermost frames that are logged for an exception.
_FLUSH_TIMEOUT = 2.0
_PLAIN_WORD = re.compile(r"""[^\s"'=]+""")

_process: dict[str, str] = {}
_background: BackgroundWriter | None = None


class Logger:
    """Writes the log records of one component.

    Each method takes a message and any number of fields. The field `exc_info` is an exception, or
    True for the exception that is being handled.
    """

    def __init__(self, part: str) -> None:
        self.debug = functools.partial(_write, "debug", part)
        self.info = functools.partial(_write, "info", part)
        self.warning = functools.partial(_write, "warning", part)
        self.error = functools.partial(_write, "error", part)


def get(part: str) -> Logger:
    """Return the logger for a component of reknit."""
    return Logger(part)


def setup(service: str, **fields: str) -> None:
    """Add the service name and the given fields to all later log records of this process."""
    _process.clear()
    _process.update({"service": service, **fields})


@contextlib.contextmanager
def non_blocking() -> Iterator[None]:
    """Write records on a thread while the context is active, because stderr may block."""
    global _background  # noqa: PLW0603 - a process has one stderr
    writer = BackgroundWriter("log")
    _background = writer
    try:
        yield
    finally:
        _background = None
        writer.flush(_FLUSH_TIMEOUT)


def _write(
    level: str, part: str, event: str, /, *, exc_info: object = None, **fields: object
) -> None:
    lowest_level = os.environ.get(LEVEL, "").lower()
    if _SEVERITY[level] < _SEVERITY.get(lowest_level, _SEVERITY["info"]):
        return

    as_json = os.environ.get(FORMAT, "").lower() == "json"
    time = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    fields |= {name: value for name, value in _process.items() if name not in fields}
    error = sys.exception() if exc_info is True else exc_info
    if isinstance(error, BaseException):
        fields |= _exception_fields(error, with_traceback=as_json)

    if as_json:
        record = fields | {"part": part, "event": event, "level": level, "time": time}
        line = json.dumps(record, ensure_ascii=False, default=repr)
    else:
        source = f"{fields.pop('service', 'reknit')}/{part}"
        details = "".join(f"  {name}={_format_value(value)}" for name, value in fields.items())
        line = f"{time} {level:<7} {source}: {event}{details}"
        line = line.replace("\r", "\\r").replace("\n", "\\n")

    writer = _background  # Another thread may reset the global.
    if writer is not None:
        writer.offer(lambda: _print(line), len(line))
    else:
        _print(line)


def _print(line: str) -> None:
    sys.stderr.write(f"{line}\n")  # A single write keeps the lines of different threads apart.
    sys.stderr.flush()


def _exception_fields(error: BaseException, *, with_traceback: bool) -> dict[str, str]:
    """Return the exception's summary and innermost frames."""
    frames = traceback.extract_tb(error.__traceback__)[-_FRAMES:]
    fields = {
        "error": describe_error(error),
        "at": " > ".join(
            f"{PurePath(frame.filename).name}:{frame.lineno} {frame.name}" for frame in frames
        ),
    }
    if with_traceback:
        fields["traceback"] = "".join(traceback.format_exception(error))
    return fields


def _format_value(value: object) -> str:
    is_plain_word = isinstance(value, str) and _PLAIN_WORD.fullmatch(value) is not None
    return str(value) if is_plain_word else repr(value)
