"""Differential tests: a script has the same result line, file names and saved tensors under torchrun and reknit."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from support.agents import until
from support.launchers import REKNIT, Command, Place
from support.saved_files import saved_files

SCRIPTS = Path(__file__).parents[2] / "support" / "torchrun_scripts"
THREE_RANKS = ["--standalone", "--nproc-per-node", "3"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", *THREE_RANKS]
REKNIT_RUN = [*REKNIT, "run", *THREE_RANKS]
TIMEOUT = 300.0

pytestmark = pytest.mark.timeout(2 * TIMEOUT)


def start(place: Place, launcher: list[str], script: str, out: str, **variables: str) -> Command:
    """Start a script that saves its files in the directory `out`."""
    env = place.env | {"OMP_NUM_THREADS": "1", "OUT": out, "HF_HOME": str(place.folder / "huggingface")} | variables
    place.commands.append(Command(place, [*launcher, str(SCRIPTS / f"{script}.py")], env, subprocess.PIPE))
    return place.commands[-1]


def run(place: Place, launcher: list[str], script: str, out: str, **variables: str) -> Command:
    """Run a script and require that it succeeds."""
    command = start(place, launcher, script, out, **variables)
    assert command.wait(TIMEOUT) == 0, command.shown
    return command


def result_line(command: Command) -> str:
    lines = [line[line.index("RESULT ") :] for line in command.out if "RESULT " in line]
    assert len(lines) == 1, command.shown
    return lines[0]


def assert_same_outcome(place: Place, actual: Command, expected: Command) -> None:
    assert result_line(actual) == result_line(expected)
    assert saved_files(place.folder / "actual") == saved_files(place.folder / "expected")
    place.nothing_left()


SLOW_SCRIPTS = [
    "accelerate_save_state",
    "distributed_checkpoint",
    "file_per_sample",
    "lightning_validation",
    "lightning_weight_averaging",
    "save_on_signal",
    "seq2seq_trainer",
    "stateful_dataloader",
    "uneven_shards",
]


@pytest.mark.parametrize(
    "script", ["ema", "contrastive_loss", *(pytest.param(name, marks=pytest.mark.slow) for name in SLOW_SCRIPTS)]
)
def test_script_matches_torchrun(place: Place, script: str) -> None:
    expected = run(place, TORCHRUN, script, "expected")
    actual = run(place, REKNIT_RUN, script, "actual")
    assert_same_outcome(place, actual, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "checkpoint"), [("accelerate_save_state", "step-0050"), ("distributed_checkpoint", "epoch-0")]
)
def test_script_resumes_from_own_checkpoint_when_rank_is_killed(place: Place, script: str, checkpoint: str) -> None:
    """The reference has the same failure, because DDP sums in a different order in the first step after a restart."""
    # With a shared store, torchrun's restarted ranks can read the gloo addresses of the previous attempt and hang.
    torchrun = [*TORCHRUN, "--max-restarts", "1"]
    expected = run(place, torchrun, script, "expected", KILL_AT="60", TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1")
    actual = run(place, REKNIT_RUN, script, "actual", KILL_AT="60")
    assert actual.shown.count(f"RESUMED from actual/{checkpoint}") == 3, actual.shown
    assert_same_outcome(place, actual, expected)


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return str(server.getsockname()[1])


def test_parent_code_runs_once_when_script_spawns_its_ranks(place: Place) -> None:
    expected = run(place, [sys.executable], "multiprocessing_spawn", "expected", PORT=free_port())
    actual = run(place, [*REKNIT, "run"], "multiprocessing_spawn", "actual", PORT=free_port())
    assert actual.shown.count("PARENT done") == 1
    assert_same_outcome(place, actual, expected)


@pytest.mark.slow
@pytest.mark.parametrize("sets_port", [False, True])
def test_single_rank_hosts_its_own_store(place: Place, sets_port: bool) -> None:
    flags = ["--master-port", free_port()] if sets_port else []
    assert "updates=8" in result_line(run(place, [*REKNIT, "run", *flags], "ema", "actual"))


def test_last_lines_name_damaged_data_file(place: Place) -> None:
    command = start(place, REKNIT_RUN, "file_per_sample", "actual", DAMAGED="1")
    assert command.wait(TIMEOUT) == 1, command.shown
    assert "actual/rows/0700.npy" in "\n".join(command.err[-5:]), command.shown
    place.nothing_left()


def test_all_ranks_save_and_exit_when_launcher_receives_sigusr1(place: Place) -> None:
    """No rank continues beyond step 30 until it has received the signal."""
    torchrun = [*TORCHRUN, "--signals-to-handle", "SIGTERM,SIGUSR1"]
    for launcher, out in ((torchrun, "expected"), (REKNIT_RUN, "actual")):
        command = start(place, launcher, "save_on_signal", out, WAIT_AT="30")
        command.until("WAITING for SIGUSR1", TIMEOUT)
        command.signal(signal.SIGUSR1)
        command.wait(TIMEOUT)
        assert "SAVED step=30" in command.shown
    assert command.process.returncode == 0, command.shown  # Unlike reknit, torchrun reports the signal as a failure.
    saved = saved_files(place.folder / "actual")
    assert saved["warned.pt"]
    assert saved == saved_files(place.folder / "expected")
    place.nothing_left()


class Terminal:
    """A pseudo-terminal that records what is written to it."""

    def __init__(self) -> None:
        self.master, self.slave = os.openpty()
        os.set_blocking(self.master, False)
        self._output = b""

    def attach(self, launcher: list[str]) -> list[str]:
        """Return a command that runs the launcher with this terminal as its controlling terminal."""
        return ["sh", "-c", f'exec "$@" <>{os.ttyname(self.slave)} >&0 2>&0', "sh", *launcher]

    def read(self) -> str:
        """Return all output so far."""
        with suppress(BlockingIOError):
            while chunk := os.read(self.master, 65536):
                self._output += chunk
        return self._output.decode(errors="replace")


@pytest.fixture
def terminal() -> Iterator[Terminal]:
    terminal = Terminal()
    yield terminal
    os.close(terminal.master)
    os.close(terminal.slave)


def debug(place: Place, terminal: Terminal, debugger_command: str) -> int:
    """Run to the breakpoint, enter a command at the debugger's prompt, and return the exit code of the launcher."""
    process = start(place, terminal.attach(REKNIT_RUN), "distributed_breakpoint", "actual", BREAK_AT="30").process
    until(lambda: "(Pdb)" in terminal.read() or process.poll() is not None, "the debugger's prompt", TIMEOUT)
    os.write(terminal.master, f"{debugger_command}\n".encode())
    # The terminal must be read continuously, or a full buffer blocks the job.
    until(lambda: terminal.read().count("(Pdb)") > 1 or process.poll() is not None, "the end of the job", TIMEOUT)
    assert terminal.read().count("(Pdb)") == 1, terminal.read()
    place.nothing_left()
    return process.returncode


def test_breakpoint_continues_to_torchrun_result(place: Place, terminal: Terminal) -> None:
    expected = run(place, TORCHRUN, "distributed_breakpoint", "expected")
    assert debug(place, terminal, "c") == 0, terminal.read()
    assert result_line(expected) in terminal.read()


def test_breakpoint_ends_job_when_user_quits(place: Place, terminal: Terminal) -> None:
    assert debug(place, terminal, "q") == 1, terminal.read()
    assert "RESULT" not in terminal.read()
