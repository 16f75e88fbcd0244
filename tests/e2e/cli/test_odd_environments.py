"""The room that a run is started in: folders, names and streams that no program likes. It works, or says what to do."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.launchers import REKNIT, WITHOUT_TORCH, Place

ODD = "ho me' \"$x ü\\ {a} #c \udccf\udcf0"
"""Blanks, quotes, letters outside ASCII, and bytes that are no UTF-8."""
LONG = "slurm-" + "0" * 110
ASCII = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}

# a process pool that shares through sockets, as a DataLoader's workers do; then what names come to
SCRIPT = """
import multiprocessing as m, os, sys
with m.get_context("fork").Manager() as manager:
    print("shared", list(manager.list([1, 2])))
sys.stdout.flush()
os.write(1, b"args " + b"|".join(os.fsencode(a) for a in sys.argv[1:]) + b"\\n")
open(sys.argv[1] + ".idx")
"""


@pytest.fixture(autouse=True)
def scripts_need_no_torch(place: Place) -> None:
    place.env |= WITHOUT_TORCH


@pytest.fixture
def odd(tmp_path: Path) -> Place:
    """A place whose every path is odd."""
    folder = tmp_path / ODD
    folder.mkdir()
    place = Place(folder)
    place.env |= WITHOUT_TORCH
    return place


def test_odd_names_travel_and_a_long_tmpdir_is_no_matter(odd: Place) -> None:
    long = odd.folder / LONG
    long.mkdir()
    script = odd.script("tr ai\udcef n.py", SCRIPT)
    try:
        run = odd.call(
            *("run", "--job", "j", "--node", "n", str(script), "caf\udce9", "ü", "", " $HOME"),
            env=odd.env | ASCII | {"TMPDIR": str(long)},
            code=1,
        )
        assert "shared [1, 2]" in run.out, run.shown
        assert "args caf\udce9|ü|| $HOME" in run.out
        assert not [*long.glob("pymp-*"), *long.glob("reknit-*")]
        last = "\n".join(run.err[-12:])
        assert "FileNotFoundError" in last
        assert "caf\\udce9.idx" in last
        assert "site-packages" not in run.shown  # no traceback but the script's own
        odd.nothing_left()

        failures = [
            row["event"]["error"]
            for row in odd.json("events", "--job", "j")
            if row["event"]["kind"] in {"worker.failed", "worker.exited"} and row["event"].get("error")
        ]
        assert failures
        assert all("FileNotFoundError" in str(error) for error in failures)
        submitted = odd.json("events", "--job", "j")[0]["event"]
        assert (submitted["args"], submitted["script"]) == (["caf\udce9", "ü", "", " $HOME"], str(script))
        assert odd.json("status")["state"] == "failed"
    finally:
        odd.clean()


def test_more_arguments_than_one_variable_holds(place: Place) -> None:
    script = place.script("s.py", "import sys\nprint('sum', sum(map(int, sys.argv[1:])))\n")
    numbers = [str(n) for n in range(100_000, 130_000)]
    run = place.call("run", "--node", "n", str(script), *numbers)
    assert f"sum {sum(map(int, numbers))}" in run.out
    place.nothing_left()


def test_no_folder_for_temporary_files_is_said_at_once(place: Place, tmp_path: Path) -> None:
    script = place.script("s.py", "print('never')\n")
    test = (
        "from reknit.config import socket_folder; socket_folder._ELSEWHERE = ();"
        "from reknit.cli import main; import sys; sys.argv = ['reknit', *sys.argv[1:]]; main()"
    )
    (tmp_path / LONG).mkdir()
    env = place.env | {"TMPDIR": str(tmp_path / LONG)}
    for verb, code in (("doctor",), 1), (("run", str(script)), 2):
        done = subprocess.run(
            [sys.executable, "-c", test, *verb], env=env, capture_output=True, text=True, check=False, cwd=tmp_path
        )
        assert done.returncode == code, done
        assert "set TMPDIR to a folder" in done.stdout + done.stderr
    assert not (place.home / "jobs").exists() or not list((place.home / "jobs").iterdir())


def test_closed_streams_end_nothing(place: Place) -> None:
    script = place.script("s.py", "import pathlib\nprint('x' * 100)\npathlib.Path('done').touch()\n")
    shell = f'"$@" <&- >&- 2>&-; echo $? > {place.folder}/code'
    command = ["sh", "-c", shell, "sh", *REKNIT, "run", "--node", "n", str(script)]
    subprocess.run(command, env=place.env, cwd=place.folder, check=True, timeout=60)
    assert (place.folder / "done").exists()
    assert (place.folder / "code").read_text().strip() == "0"
    place.nothing_left()


def test_python_m_reknit_is_reknit() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "reknit", "--version"], capture_output=True, text=True, check=True, env=os.environ
    )
    assert done.stdout.startswith("reknit ")
