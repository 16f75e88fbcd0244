"""Errors that a script catches while it computes a micro-batch, so that nothing comes of it.

`except RuntimeError: continue` around one worker's micro-batch leaves it out of the step, for a reason that is this
worker's alone: its memory was full, a file could not be read. Python tells nobody of an error that was caught. So a
micro-batch of which nothing came is computed once more, and this time the script is listened to.
"""

from __future__ import annotations

import sys
from types import FrameType, TracebackType
from typing import Any, Self

from reknit.worker.process.failure import one_line
from reknit.worker.process.script_snapshot import is_the_users


class ErrorListener:
    """Hears errors that come to the script's own functions, on this thread; a debugger that does so is left alone.

    Args:
        frame: the function that is being run now.
    """

    def __init__(self, frame: FrameType | None) -> None:
        self.error = ""  # the newest one, in one line; empty: there was none
        self._frame = frame
        self._heard: list[FrameType] = []

    def __enter__(self) -> Self:
        """Begin to listen."""
        if sys.gettrace() is None:
            frame = self._frame
            while frame is not None:
                if _is_user_code(frame):
                    frame.f_trace, frame.f_trace_lines = self._hear, False
                    self._heard.append(frame)
                frame = frame.f_back
            sys.settrace(self._call)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Listen no more."""
        if sys.gettrace() == self._call:
            sys.settrace(None)
        while self._heard:
            frame = self._heard.pop()
            frame.f_trace, frame.f_trace_lines = None, True

    def _call(self, frame: FrameType, _event: str, _value: Any) -> Any:
        if not _is_user_code(frame):
            return None
        frame.f_trace_lines = False
        return self._hear

    def _hear(self, _frame: FrameType, event: str, value: Any) -> Any:
        if event == "exception" and not issubclass(value[0], StopIteration | GeneratorExit):
            error = value[1] if isinstance(value[1], BaseException) else value[0](value[1])
            self.error = one_line(error)
        return self._hear


def _is_user_code(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    return not file.startswith("<") and is_the_users(file)  # Not frozen modules or generated code.
