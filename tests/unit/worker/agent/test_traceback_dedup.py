"""Tests that the console shows each distinct traceback once per node, while the log files keep
everything.
"""

from __future__ import annotations

import io
import os
from pathlib import Path

from reknit._utils import state_files
from reknit.worker.agent.output import (
    Console,
    OutputPipe,
    SeenTracebacks,
    TracebackFilter,
    WorkerLogs,
)

BOOM = (
    b"Traceback (most recent call last):\n"
    b'  File "t.py", line 3, in <module>\n    f(%s)\nValueError: boom'
)


def shown(stream: TracebackFilter, text: bytes) -> list[bytes]:
    return [line for part in text.split(b"\n") for line in stream.take(part)]


def test_repeated_traceback_is_shortened_to_one_line() -> None:
    seen = SeenTracebacks()
    first, second = TracebackFilter(seen), TracebackFilter(seen)
    assert shown(first, BOOM % b"x") == (BOOM % b"x").split(b"\n")
    assert shown(second, BOOM % b"x") == [b"ValueError: boom (same error again; see the log)"]
    assert shown(first, BOOM % b"x") == [b"ValueError: boom (same error again; see the log)"]
    assert shown(first, BOOM % b"y") == (BOOM % b"y").split(b"\n"), (
        "a traceback with different frames must be shown in full"
    )


def test_memory_addresses_are_ignored_when_comparing() -> None:
    stream = TracebackFilter(SeenTracebacks())
    shown(stream, BOOM % b"<object at 0x7f12ab>")
    assert len(shown(stream, BOOM % b"<object at 0x7f99cd>")) == 1


def test_other_lines_are_never_deduplicated() -> None:
    stream = TracebackFilter(SeenTracebacks())
    for _ in range(3):
        assert shown(stream, b"  indented\nValueError: boom\n") == [
            b"  indented",
            b"ValueError: boom",
            b"",
        ]


def test_incomplete_traceback_is_flushed_at_end_of_stream() -> None:
    stream = TracebackFilter(SeenTracebacks())
    assert shown(stream, b"Traceback (most recent call last):\n  File x") == []
    assert stream.flush() == [b"Traceback (most recent call last):", b"  File x"]
    assert stream.flush() == []


def test_interleaved_and_endless_tracebacks_lose_no_lines() -> None:
    stream = TracebackFilter(SeenTracebacks())
    head = b"Traceback (most recent call last):"
    assert shown(stream, head + b"\n  a\n" + head + b"\n  b\nE: x") == [
        head,
        b"  a",
        head,
        b"  b",
        b"E: x",
    ]
    endless = shown(stream, head + b"\n" + b"\n".join(b"  %d" % i for i in range(5000)))
    assert endless + stream.flush() == [head, *(b"  %d" % i for i in range(5000))]


def test_logs_keep_tracebacks_that_console_deduplicates(tmp_path: Path) -> None:
    out, err = io.BytesIO(), io.BytesIO()
    display, seen = Console(out, err), SeenTracebacks()
    text = BOOM % b"x" + b"\n"
    for worker in ("n-0", "n-1", "n-1"):
        fd, end = os.pipe()
        os.set_blocking(fd, False)
        log = WorkerLogs(tmp_path)
        stream = OutputPipe(fd, worker, log, display, error=True, seen=seen)
        os.write(end, text + b"last")
        os.close(end)
        stream.read()
        assert stream.tail == (text + b"last").decode(), (
            "the tail for worker.exited must be complete"
        )
        log.close(worker)
        state_files.writer.flush()
        os.close(fd)
    display.close(30)
    lines = err.getvalue().decode().splitlines()
    assert lines == [
        *(f"[n-0] {line}" for line in (BOOM % b"x").decode().split("\n")),
        "[n-0] last",
        "[n-1] ValueError: boom (same error again; see the log)",
        "[n-1] last",
        "[n-1] ValueError: boom (same error again; see the log)",
        "[n-1] last",
    ]
    assert (tmp_path / "n-1.log").read_bytes() == 2 * (text + b"last")


def test_reknit_warning_is_shown_once_per_node() -> None:
    seen = SeenTracebacks()
    warning = b"reknit: the Adam that updates w is not tracked"
    assert [shown(TracebackFilter(seen), warning) for _ in range(3)] == [[warning], [], []]
