"""Differential tests: a script has the same result line, file names and saved tensors under
torchrun and reknit.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator

import pytest

from harness.clusters import free_ports
from harness.job import reknit_run, torchrun
from harness.sandbox import REKNIT, WITH_TORCH, Sandbox
from harness.waiting import TIMEOUT, until
from support.launcher_comparison import Outcome, result_line, run, run_in_sequence, start
from support.saved_files import saved_files
from support.terminal import Terminal

SEQUENCE = [
    "ema",
    "contrastive_loss",
    "distributed_breakpoint",
    "distributed_checkpoint",
    "file_per_sample",
    "stateful_dataloader",
    "uneven_shards",
    "lightning_validation",
    "lightning_weight_averaging",
    "seq2seq_trainer",
    "accelerate_save_state",
]


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    return run_in_sequence(
        tmp_path_factory.mktemp("torchrun"), torchrun(2), {name: {} for name in SEQUENCE}
    )


@pytest.fixture(scope="module")
def under_reknit(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    launcher = reknit_run(2, "--max-restarts=0")
    return run_in_sequence(
        tmp_path_factory.mktemp("reknit"), launcher, {name: {} for name in SEQUENCE}
    )


@pytest.mark.parametrize("script", SEQUENCE)
def test_script_matches_torchrun(
    under_torchrun: dict[str, Outcome], under_reknit: dict[str, Outcome], script: str
) -> None:
    actual, expected = under_reknit[script], under_torchrun[script]
    assert actual.result == expected.result
    assert saved_files(actual.out) == saved_files(expected.out)


def free_port() -> str:
    return str(free_ports(1)[0])


def test_parent_code_runs_once_when_script_spawns_its_ranks(sandbox: Sandbox) -> None:
    expected = run(sandbox, [sys.executable], "multiprocessing_spawn", "expected", PORT=free_port())
    actual = run(sandbox, [*REKNIT, "run"], "multiprocessing_spawn", "actual", PORT=free_port())
    assert actual.shown.count("PARENT done") == 1
    assert result_line(actual.out) == result_line(expected.out)
    sandbox.assert_no_processes()


def test_last_lines_name_damaged_data_file(sandbox: Sandbox) -> None:
    """The only rank also hosts its own store on the requested port."""
    launcher = [*REKNIT, "run", "--max-restarts=0", "--master-port", free_port()]
    command = run(sandbox, launcher, "file_per_sample", "actual", code=1, DAMAGED="1", **WITH_TORCH)
    assert "actual/rows/0700.npy" in "\n".join(command.err[-5:]), command.shown
    sandbox.assert_no_processes()


@pytest.fixture
def terminal() -> Iterator[Terminal]:
    terminal = Terminal()
    yield terminal
    terminal.close()


def debug(sandbox: Sandbox, terminal: Terminal, debugger_command: str) -> int:
    """Run to the breakpoint, enter a command at the debugger's prompt, and return the exit code of
    the launcher.
    """
    sandbox.env |= WITH_TORCH
    launcher = terminal.attach(reknit_run(2, "--max-restarts=1"))
    process = start(sandbox, launcher, "distributed_breakpoint", "actual", BREAK_AT="30").process
    until(
        lambda: "(Pdb)" in terminal.read() or process.poll() is not None,
        "the debugger's prompt",
        TIMEOUT,
    )
    os.write(terminal.master, f"{debugger_command}\n".encode())
    # The terminal must be read continuously, or a full buffer blocks the job.
    until(
        lambda: terminal.read().count("(Pdb)") > 1 or process.poll() is not None,
        "the end of the job",
        TIMEOUT,
    )
    assert terminal.read().count("(Pdb)") == 1, terminal.read()
    sandbox.assert_no_processes()
    return process.returncode


def test_breakpoint_continues_to_torchrun_result(
    sandbox: Sandbox, terminal: Terminal, under_torchrun: dict[str, Outcome]
) -> None:
    assert debug(sandbox, terminal, "c") == 0, terminal.read()
    assert under_torchrun["distributed_breakpoint"].result in terminal.read()


def test_breakpoint_ends_job_when_user_quits(sandbox: Sandbox, terminal: Terminal) -> None:
    assert debug(sandbox, terminal, "q") == 1, terminal.read()
    assert "RESULT" not in terminal.read()
