"""Structured logging to stderr, as one line of text per record or as JSON if `REKNIT_LOG_FORMAT=json`.

Create a logger with `_log = log.get("bus")`, and call it like `_log.warning("invalid message", subject=subject)`.
Logging works without `setup`, which only adds process-wide fields. `REKNIT_LOG_LEVEL` (debug, info, warning or error)
is read at import.
"""

from __future__ import annotations

import logging
import os
import random
import sys
import traceback
from collections.abc import MutableMapping
from typing import Any, cast

# structlog imports rich, which draws a random number. Importing reknit must not change a script's results.
_random_state = random.getstate()
_had_rich = "rich" in sys.modules
import structlog  # noqa: E402

random.setstate(_random_state)
IMPORTED_RICH = not _had_rich
"""Whether this module was the first to import `rich`, whose effect on the `random` state it has reverted."""

FORMAT = "REKNIT_LOG_FORMAT"
LEVEL = "REKNIT_LOG_LEVEL"
_FRAMES = 3
_Record = MutableMapping[str, Any]


def get(part: str) -> structlog.typing.FilteringBoundLogger:
    """Return the logger for a component of reknit."""
    return cast("structlog.typing.FilteringBoundLogger", structlog.get_logger(part=part))


def setup(service: str, **fields: str) -> None:
    """Add the service name and the given fields to all later log records of this process."""
    structlog.contextvars.clear_contextvars()
    _process.clear()
    _process.update({"service": service, **fields})


_process: dict[str, str] = {}


def _add_process(_logger: Any, _method: str, record: _Record) -> _Record:
    for key, value in _process.items():
        record.setdefault(key, value)
    return record


def _short_exception(_logger: Any, _method: str, record: _Record) -> _Record:
    """Replace `exc_info` with the exception's summary and innermost frames. JSON logs also get the traceback."""
    info = record.pop("exc_info", None)
    if not info:
        return record
    error = info if isinstance(info, BaseException) else sys.exc_info()[1]
    if error is not None:
        frames = traceback.extract_tb(error.__traceback__)[-_FRAMES:]
        record["error"] = f"{type(error).__name__}: {error}"
        record["at"] = " > ".join(f"{os.path.basename(p.filename)}:{p.lineno} {p.name}" for p in frames)  # noqa: PTH119
        if _json():
            record["traceback"] = "".join(traceback.format_exception(error))
    return record


def _line(_logger: Any, _method: str, record: _Record) -> str:
    head = f"{record.pop('time')} {record.pop('level'):<7} {record.pop('service', 'reknit')}"
    part, event = record.pop("part", ""), record.pop("event", "")
    rest = "".join(f"  {key}={_value(value)}" for key, value in record.items())
    return f"{head}{'/' + part if part else ''}: {_value(event, quote=False)}{rest}"


def _value(value: Any, *, quote: bool = True) -> str:
    text = value if isinstance(value, str) else repr(value)
    if quote and (not text or any(c.isspace() or c in "\"'=" for c in text)) and isinstance(value, str):
        return repr(text)
    return text.replace("\r", "\\r").replace("\n", "\\n")


def _json() -> bool:
    return os.environ.get(FORMAT, "").lower() == "json"


def _render(logger: Any, method: str, record: _Record) -> str:
    if _json():
        return str(structlog.processors.JSONRenderer(ensure_ascii=False, default=repr)(logger, method, record))
    return _line(logger, method, record)


def _to_stderr(*_args: Any) -> structlog.WriteLogger:
    # Look up sys.stderr on each use, because a test or a forked process may have replaced it.
    return structlog.WriteLogger(sys.stderr)


def apply_level() -> None:
    """Set the log level from the `REKNIT_LOG_LEVEL` environment variable."""
    level = logging.getLevelNamesMapping().get(os.environ.get(LEVEL, "info").upper(), logging.INFO)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(level))


structlog.configure(
    processors=[
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
        _add_process,
        _short_exception,
        _render,
    ],
    logger_factory=_to_stderr,
    cache_logger_on_first_use=False,
)
apply_level()
