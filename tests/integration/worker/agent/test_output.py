"""Tests for displaying and logging worker output and keeping its tail."""

import asyncio
import io
import os
import threading
from pathlib import Path

import pytest
from tqdm import tqdm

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
    display = Console("n", out, err)
    line = b"x" * 3500
    display.line("w", line, error=False)
    assert out.waiting.wait(30)
    for _ in range(6000):
        display.line("w", line, error=False)
    out.go.set()
    display.writer.flush(30)
    shown = out.getvalue().count(b"[w] x")
    assert 4000 < shown < 6001
    assert err.getvalue() == b"[reknit] %d lines not shown, see the logs\n" % (6001 - shown)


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
    assert not logs.path("a")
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


HEADER = b"Traceback (most recent call last):\n"
BOOM = HEADER + b'  File "t.py", line 3, in <module>\n    f(%s)\nValueError: boom\n'


class Node:
    """The console and the logs of a node, whose processes write to stderr."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.err = io.BytesIO()
        self.console = Console("n", io.BytesIO(), self.err)
        self.tail = ""

    def show(self, *chunks: bytes) -> bytes:
        """Return what the console shows of one process's output, without the prefixes."""
        start = self.err.tell()
        logs = WorkerLogs(self.directory)
        reader, writer = os.pipe()
        pipe = OutputPipe(reader, "w", logs, self.console, error=True)
        for chunk in chunks:
            os.write(writer, chunk)
            assert pipe.read()
        os.close(writer)
        assert not pipe.read()
        pipe.finish()
        os.close(reader)
        logs.close("w")
        state_files.writer.flush()
        self.console.writer.flush()
        self.tail = pipe.tail

        assert (self.directory / "w.log").read_bytes().endswith(b"".join(chunks))
        written = io.BytesIO(self.err.getvalue()[start:]).readlines()
        self.bars = [line for line in written if line.startswith(b"\r")]
        lines = [line for line in written if line not in self.bars]
        assert all(line.startswith(b"[w] ") for line in lines)
        return b"".join(line.removeprefix(b"[w] ") for line in lines)


async def test_output_is_split_into_lines(tmp_path: Path) -> None:
    node = Node(tmp_path)
    shown = node.show(b"one\r", b"\ntwo\r", b"\n", b"\nthr", b"ee\r\n10%\r20%\rend")
    assert shown == b"one\ntwo\n\nthree\nend\n"
    assert node.tail == shown.decode().rstrip()


class Writes(list):
    """A file that keeps each write as a chunk."""

    def write(self, text: str) -> None:
        if text:
            self.append(text.encode())


@pytest.mark.parametrize("is_one_read", [False, True])
async def test_nested_bars_leave_only_their_final_line(tmp_path: Path, is_one_read: bool) -> None:
    writes = Writes()
    options = {"file": writes, "mininterval": 0, "bar_format": "{desc} {n}/{total}"}
    for step in tqdm(range(4), "train", **options):
        for _ in tqdm(range(3), "eval", leave=False, **options):
            pass
        tqdm.write(f"loss {step}", file=writes)
    node = Node(tmp_path)
    shown = node.show(*([b"".join(writes)] if is_one_read else writes))
    assert shown == b"loss 0\nloss 1\nloss 2\nloss 3\ntrain 4/4\n"
    assert is_one_read or {b"\r[w] train 2/4\n", b"\r[w] eval 1/3\n"} <= set(node.bars)


async def test_finished_bar_is_shown_without_further_output(tmp_path: Path) -> None:
    node = Node(tmp_path)
    reader, writer = os.pipe()
    pipe = OutputPipe(reader, "w", WorkerLogs(tmp_path), node.console, error=True)
    os.write(writer, b"\r50%\r100%\n")
    async with asyncio.timeout(30):
        while not pipe.tail:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert pipe.tail == "100%"
    pipe.finish()
    os.close(reader)
    os.close(writer)


async def test_endless_line_is_split_and_its_tail_is_truncated(tmp_path: Path) -> None:
    node = Node(tmp_path)
    assert node.show(*[b"x" * 60_000] * 5).count(b"\n") == 3
    assert set(node.tail.splitlines()) == {"x" * 500}


async def test_repeated_traceback_is_shortened_only_on_the_console(tmp_path: Path) -> None:
    node = Node(tmp_path)
    first, again, different = (BOOM % call for call in (b"<at 0x7f12>", b"<at 0x7f99>", b"y"))
    assert node.show(first) == first
    assert node.show(again, b"last") == b"ValueError: boom (same error again; see the log)\nlast\n"
    assert node.tail.encode() == again + b"last"
    assert node.show(different) == different


async def test_warning_of_reknit_is_shown_once_per_node(tmp_path: Path) -> None:
    node = Node(tmp_path)
    warning = b"reknit: the Adam that updates w is not tracked\n"
    assert [node.show(warning) for _ in range(3)] == [warning, b"", b""]


@pytest.mark.parametrize(
    "text",
    [
        b"  indented\nValueError: boom\n\n" * 3,
        HEADER + b"  File x\n",
        HEADER + b"  a\n" + HEADER + b"  b\nE: x\n",
        HEADER + b"".join(b"  %d\n" % number for number in range(5000)),
    ],
    ids=["no traceback", "incomplete", "interleaved", "endless"],
)
async def test_other_output_loses_no_line(tmp_path: Path, text: bytes) -> None:
    assert Node(tmp_path).show(text) == text
