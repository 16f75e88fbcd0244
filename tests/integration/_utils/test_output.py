from __future__ import annotations

import contextlib
import io
import json
import os
import subprocess
import sys
import textwrap

import numpy as np
import pytest

from harness.waiting import until
from reknit._utils import output


def run(source: str, **more: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", textwrap.dedent(source)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        **more,  # type: ignore[call-overload]
    )


def test_json_output_converts_non_finite_and_numpy_values(
    capsys: pytest.CaptureFixture[str],
) -> None:
    output.document(
        {
            "a": float("nan"),
            "b": [float("inf"), 1.5, (1,)],
            "ü": None,
            "n": [np.bool_(True), np.int64(3)],
        }
    )
    shown = capsys.readouterr().out
    assert json.loads(shown) == {"a": "nan", "b": ["inf", 1.5, [1]], "ü": None, "n": [True, 3]}
    assert "ü" in shown


def test_piped_table_is_untruncated_and_uncolored(capsys: pytest.CaptureFixture[str]) -> None:
    output.table(("state", "what"), [("fail", "x" * 300), ("ok", "日本")])
    shown = capsys.readouterr().out
    assert shown.splitlines() == ["STATE  WHAT", f"fail   {'x' * 300}", "ok     日本"]


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(("variable", "value"), [("NO_COLOR", "1"), ("TERM", "dumb")])
def test_color_requires_terminal_and_respects_environment(
    monkeypatch: pytest.MonkeyPatch, variable: str, value: str
) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    assert output.paint("a", "red", Terminal()) == "\x1b[31ma\x1b[0m"
    assert output.paint("a", "red", io.StringIO()) == "a"
    monkeypatch.setenv(variable, value)
    assert output.paint("a", "red", Terminal()) == "a"


def test_broken_pipe_is_not_fatal() -> None:
    source = """
        import sys
        from reknit._utils import output
        for i in range(100_000):
            output.data("x" * 100)
        print("continued", file=sys.stderr)
    """
    process = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(source)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    process.stdout.readline()
    process.stdout.close()
    assert process.stderr is not None
    assert process.stderr.read() == "continued\n"
    assert process.wait(30) == 0


def test_screen_prints_all_lines_in_order_without_terminal() -> None:
    done = run(
        """
        from reknit._utils.output import Screen
        screen = Screen()
        for i in range(30_000):
            screen.out(str(i))
            screen.status(f"never shown {i}")
        screen.err("error")
        screen.note("done")
        screen.close(30.0)
        """
    )
    assert done.stdout.splitlines() == [str(i) for i in range(30_000)]
    assert done.stderr.splitlines() == ["error", "reknit: done"]


def test_blocked_stdout_does_not_block_caller() -> None:
    source = """
        import sys
        from reknit._utils import output
        output._MAX_QUEUED_LINES = 100
        screen = output.Screen()
        for i in range(100_000):
            screen.out("x" * 200)
        print("returned", file=sys.stderr, flush=True)
        screen.close(0.5)
    """
    process = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(source)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stderr is not None
        assert "returned\n" in iter(process.stderr.readline, "")
    finally:
        process.kill()
        process.communicate()


def test_status_line_is_redrawn_after_output_and_cleared_on_close() -> None:
    main, side = os.openpty()
    source = """
        from reknit._utils.output import Screen
        screen = Screen()
        screen.status("step 1")
        input()
        screen.note("something happened")
        input()
        screen.status("step 2 " + "long " * 100)
        input()
        screen.close()
    """
    process = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(source)],
        stdin=subprocess.PIPE,
        bufsize=0,
        stdout=side,
        stderr=side,
        env={**os.environ, "NO_COLOR": "1", "TERM": "xterm"},
    )
    os.close(side)
    assert process.stdin is not None
    shown = b""
    for expected in (b"step 1", b"happened\r\nstep 1", b"step 2"):
        while expected not in shown:
            shown += os.read(main, 65536)
        process.stdin.write(b"\n")
    with contextlib.suppress(OSError):  # Reading a closed pseudo-terminal raises EIO.
        while chunk := os.read(main, 65536):
            shown += chunk
    os.close(main)
    assert process.wait(30) == 0
    text = shown.decode()
    assert text.startswith("step 1\r\x1b[2Kreknit: something happened\r\nstep 1")
    assert text.endswith("\r\x1b[2K")
    widest = max(len(part) for part in text.replace("\x1b[2K", "").replace("\n", "\r").split("\r"))
    assert widest < 80, "the status line must not wrap"


def test_close_is_idempotent() -> None:
    screen = output.Screen()
    screen.close()
    screen.close()
    until(lambda: not screen._thread.is_alive(), "the thread ends")
