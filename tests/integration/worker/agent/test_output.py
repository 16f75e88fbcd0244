"""Tests for displaying and logging worker output and keeping its tail."""

import io
import os
import threading
from pathlib import Path

from reknit.worker.agent.output import Console, Log, Output
from support.agents import until


class Blocked(io.BytesIO):
    """A stream whose writes block, like a terminal after Ctrl-S."""

    def __init__(self) -> None:
        super().__init__()
        self.go = threading.Event()
        self.waiting = threading.Event()

    def write(self, data: object) -> int:
        self.waiting.set()
        self.go.wait(30)
        return super().write(data)  # type: ignore[arg-type]


def test_console_counts_dropped_lines_when_blocked() -> None:
    out, err = Blocked(), io.BytesIO()
    display = Console(out, err)
    line = b"x" * 1000
    display.line("w", line, error=False)
    assert out.waiting.wait(30)
    for _ in range(6000):
        display.line("w", line, error=False)
    out.go.set()
    display.close(30)
    shown = out.getvalue().count(b"[w] x")
    assert 4000 < shown < 6001
    assert err.getvalue() == b"[reknit] %d lines not shown, see the logs\n" % (6001 - shown)


def test_output_is_split_into_lines(tmp_path: Path) -> None:
    out, err = io.BytesIO(), io.BytesIO()
    display = Console(out, err)
    log = Log(str(tmp_path / "logs"), "w0-1")
    fd, end = os.pipe()
    os.set_blocking(fd, False)
    stream = Output(fd, "w0-1", log, display, error=True)
    stream.read()
    os.write(end, b"one\ntwo\r\nthr")
    stream.read()
    os.write(end, b"ee\n10%\r20%\rend")
    stream.read()
    assert stream.tail == "one\ntwo\nthree\n10%\n20%"
    stream.finish()
    os.close(end)
    stream.read()
    assert stream.ended
    assert stream.tail.endswith("20%\nend")
    display.close(30)
    log.close()
    os.close(fd)
    assert err.getvalue() == b"".join(b"[w0-1] %s\n" % x for x in (b"one", b"two", b"three", b"10%", b"20%", b"end"))
    assert out.getvalue() == b""
    assert (tmp_path / "logs" / "w0-1.log").read_bytes() == b"one\ntwo\r\nthree\n10%\r20%\rend"


def test_unterminated_line_is_truncated(tmp_path: Path) -> None:
    display = Console(io.BytesIO(), io.BytesIO())
    fd, end = os.pipe()
    os.set_blocking(fd, False)
    stream = Output(fd, "w", Log("", "w"), display, error=True)
    for _ in range(5):
        os.write(end, b"x" * 60000)
        stream.read()
    until(lambda: stream.tail, "the line is truncated")
    assert max(map(len, stream.tail.splitlines())) <= 500
    display.close(30)
    os.close(fd)
    os.close(end)


def test_full_disk_is_reported_once(tmp_path: Path) -> None:
    (tmp_path / "w.log").symlink_to("/dev/full")
    log = Log(str(tmp_path), "w")
    assert log.pop_error() == ""
    log.write(b"x")
    log.write(b"y")
    assert "No space left on device" in log.pop_error()
    assert log.pop_error() == ""


def test_log_reports_directory_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    log = Log(str(tmp_path / "file" / "logs"), "w")
    log.write(b"x")
    assert log.pop_error().startswith("failed to open log file ")
    log.close()


def test_log_rotates_when_full_and_keeps_previous_file(tmp_path: Path) -> None:
    log = Log(str(tmp_path), "w", 1000)
    for number in range(100):
        log.write(b"%03d %s\n" % (number, b"x" * 95))
    log.close()
    log = Log(str(tmp_path), "w", 1000)
    log.write(b"100\n")
    log.close()
    assert sorted(p.name for p in tmp_path.iterdir()) == ["w.log", "w.log.1"]
    lines = [int(line[:3]) for name in ("w.log.1", "w.log") for line in (tmp_path / name).read_text().splitlines()]
    assert lines == list(range(lines[0], 101))
    assert all((tmp_path / name).stat().st_size <= 1000 for name in ("w.log", "w.log.1"))


def test_log_without_limit_is_not_rotated(tmp_path: Path) -> None:
    log = Log(str(tmp_path), "w")
    log.write(b"x" * 5000)
    log.write(b"x" * 5000)
    log.close()
    assert [p.stat().st_size for p in tmp_path.iterdir()] == [10_000]
