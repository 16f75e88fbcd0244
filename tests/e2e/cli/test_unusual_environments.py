"""Jobs with unusual paths, arguments, environment variables and standard streams."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from harness.sandbox import WITHOUT_TORCH, Sandbox
from harness.state_directory import endpoint_file
from harness.waiting import TIMEOUT

UNUSUAL_NAME = "ho me' \"$x ü\\ {a} #c \udccf\udcf0"
"""Spaces, quotes, non-ASCII letters, and bytes that are not valid UTF-8."""
ASCII_LOCALE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}

# Like a DataLoader's workers, the manager creates a Unix socket in TMPDIR. The path of a socket has
# a length limit.
SCRIPT = """
import multiprocessing as m, os, sys
with m.get_context("fork").Manager() as manager:
    print("shared", list(manager.list([1, 2])))
sys.stdout.flush()
os.write(1, b"args " + b"|".join(os.fsencode(a) for a in sys.argv[1:]) + b"\\n")
open(sys.argv[1] + ".idx")
"""


def test_run_preserves_undecodable_names_and_tolerates_a_long_tmpdir(tmp_path: Path) -> None:
    sandbox = Sandbox(tmp_path / UNUSUAL_NAME)
    tmpdir = sandbox.directory / ("slurm-" + "0" * 110)
    tmpdir.mkdir(parents=True)
    script = sandbox.script("tr ai\udcef n.py", SCRIPT)
    arguments = ["caf\udce9", "ü", "", " $HOME"]
    env = sandbox.env | WITHOUT_TORCH | ASCII_LOCALE | {"TMPDIR": str(tmpdir)}
    try:
        run = sandbox.call(
            "run", "--job", "j", "--node", "n", str(script), *arguments, env=env, code=1
        )
        assert "shared [1, 2]" in run.out, run.shown
        assert "args caf\udce9|ü|| $HOME" in run.out
        assert not [*tmpdir.glob("pymp-*"), *tmpdir.glob("reknit-*")]
        summary = "\n".join(run.err[-12:])
        assert "FileNotFoundError" in summary
        assert "caf\\udce9.idx" in summary
        assert "site-packages" not in run.shown  # Only the script's own traceback is printed.
        sandbox.assert_no_processes()

        events = [row["event"] for row in sandbox.json("events", "--job", "j")]
        (submitted,) = (event for event in events if event["kind"] == "job.submitted")
        assert (submitted["args"], submitted["script"]) == (arguments, str(script))
        errors = [
            e["error"]
            for e in events
            if e["kind"] in {"worker.failed", "worker.exited"} and e["error"]
        ]
        assert errors
        assert all("FileNotFoundError" in str(error) for error in errors)
    finally:
        sandbox.clean()


def test_run_works_with_closed_streams_minimal_environment_and_very_many_arguments(
    sandbox: Sandbox,
) -> None:
    """The arguments are larger than the kernel's limit for one environment variable."""
    source = (
        "import pathlib, sys\nprint('x' * 100)\npathlib.Path('arguments').write_text(' "
        "'.join(sys.argv[1:]))\n"
    )
    numbers = [str(number) for number in range(100_000, 130_000)]
    command = [
        Path(sys.executable).parent / "reknit",
        "run",
        "--job",
        "j",
        sandbox.script("s.py", source),
        *numbers,
    ]
    env = WITHOUT_TORCH | {"PATH": "/usr/bin:/bin", "HOME": str(sandbox.directory)}
    shell = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh"]
    assert (
        subprocess.run(
            [*shell, *command], env=env, cwd=sandbox.directory, check=False, timeout=TIMEOUT
        ).returncode
        == 0
    )
    assert (sandbox.directory / "arguments").read_text().split() == numbers
    assert endpoint_file(sandbox.directory / ".local/state/reknit", "j").exists()
