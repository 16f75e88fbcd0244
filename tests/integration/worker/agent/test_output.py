"""Tests for displaying and logging worker output and keeping its tail."""

import io
import os
import threading
from pathlib import Path

from harness.waiting import until
from reknit._utils import state_files
from reknit.worker.agent.output import Console, OutputPipe, WorkerLogs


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
    line = b"x" * 3500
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
    log = WorkerLogs(tmp_path / "logs")
    fd, end = os.pipe()
    os.set_blocking(fd, False)
    stream = OutputPipe(fd, "w0-1", log, display, error=True)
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
    log.close("w0-1")
    state_files.writer.flush()
    os.close(fd)
    assert err.getvalue() == b"".join(
        b"[w0-1] %s\n" % x for x in (b"one", b"two", b"three", b"10%", b"20%", b"end")
    )
    assert out.getvalue() == b""
    assert (tmp_path / "logs" / "w0-1.log").read_bytes() == b"one\ntwo\r\nthree\n10%\r20%\rend"


def test_unterminated_line_is_truncated(tmp_path: Path) -> None:
    display = Console(io.BytesIO(), io.BytesIO())
    fd, end = os.pipe()
    os.set_blocking(fd, False)
    stream = OutputPipe(fd, "w", WorkerLogs(None), display, error=True)
    for _ in range(5):
        os.write(end, b"x" * 60000)
        stream.read()
    until(lambda: stream.tail, "the line is truncated")
    assert max(map(len, stream.tail.splitlines())) <= 500
    display.close(30)
    os.close(fd)
    os.close(end)


def test_full_disk_deletes_only_the_copies_of_the_output(tmp_path: Path) -> None:
    (tmp_path / "stdout.log").touch()
    (tmp_path / "b.log").symlink_to("/dev/full")
    logs = WorkerLogs(tmp_path, 10)
    for worker in "aab":
        logs.write(worker, b"12345678")
    state_files.writer.flush()
    logs.write("a", b"later")
    logs.refresh()
    state_files.writer.flush()
    assert "No space left on device" in str(logs.problem)
    assert [file.name for file in tmp_path.iterdir()] == ["stdout.log"]
    assert logs.path("a") is None
    assert logs.free_bytes


def test_log_reports_directory_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    logs = WorkerLogs(tmp_path / "file" / "logs")
    logs.write("w", b"x")
    state_files.writer.flush()
    assert "Not a directory" in str(logs.problem)


def test_log_drops_and_counts_data_while_the_file_system_hangs(tmp_path: Path) -> None:
    responds = threading.Event()
    state_files.writer.submit(responds.wait)
    logs = WorkerLogs(tmp_path)
    for _ in range(20):
        logs.write("w", bytes(1 << 20))
        logs.refresh()
    responds.set()
    state_files.writer.flush()
    logs.write("w", b"end")
    state_files.writer.flush()
    kept, notice, end = (tmp_path / "w.log").read_bytes().splitlines()
    assert b"dropped %d bytes" % ((20 << 20) - len(kept)) in notice
    assert end == b"end"


def test_log_rotates_when_full_and_keeps_previous_file(tmp_path: Path) -> None:
    log = state_files.LogFile(tmp_path / "w.log", 1000)
    for number in range(100):
        log.write(b"%03d %s\n" % (number, b"x" * 95))
    log.close()
    state_files.writer.flush()
    log = state_files.LogFile(tmp_path / "w.log", 1000)
    log.write(b"100\n")
    log.close()
    state_files.writer.flush()
    assert sorted(p.name for p in tmp_path.iterdir()) == ["w.log", "w.log.1"]
    lines = [
        int(line[:3])
        for name in ("w.log.1", "w.log")
        for line in (tmp_path / name).read_text().splitlines()
    ]
    assert lines == list(range(lines[0], 101))
    assert all((tmp_path / name).stat().st_size <= 1000 for name in ("w.log", "w.log.1"))


def test_log_without_limit_is_not_rotated(tmp_path: Path) -> None:
    log = state_files.LogFile(tmp_path / "w.log")
    log.write(b"x" * 5000)
    log.write(b"x" * 5000)
    log.close()
    state_files.writer.flush()
    assert [p.stat().st_size for p in tmp_path.iterdir()] == [10_000]


def test_crlf_is_one_line_break_when_split_across_reads() -> None:
    display = Console(io.BytesIO(), io.BytesIO())
    fd, end = os.pipe2(os.O_NONBLOCK)
    stream = OutputPipe(fd, "w", WorkerLogs(None), display, error=True)
    for chunk in (b"one\r", b"\ntwo\r", b"\n", b"\nthree\n"):
        os.write(end, chunk)
        stream.read()
    display.close(30)
    os.close(fd)
    os.close(end)
    assert stream.tail == "one\ntwo\n\nthree"
