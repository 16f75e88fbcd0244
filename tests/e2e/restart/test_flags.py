"""torchrun's flags on a single node, with real processes and with torchrun as the reference."""

from __future__ import annotations

import json
import py_compile
import re
import signal
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest

from harness.job import TORCHRUN
from harness.sandbox import REKNIT, Command, Sandbox
from harness.waiting import until

REPORT = """
import json, os, sys
rank = os.environ["RANK"]
with open(f"report-{rank}.json", "w") as file:
    json.dump({"argv": sys.argv, "env": dict(os.environ)}, file)
os.write(1, f"apple {rank}\\npear {rank}\\n".encode())
os.write(2, f"plum {rank}\\n".encode())
"""
WAIT_FOR_SIGNALS = """
import os, signal
reader, writer = os.pipe()
os.set_blocking(writer, False)
signal.set_wakeup_fd(writer)
for name in "SIGUSR1", "SIGUSR2", "SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT":
    signal.signal(signal.Signals[name], lambda *_: None)
os.write(1, b"rank is ready\\n")
while True:
    name = signal.Signals(os.read(reader, 1)[0]).name
    os.write(1, f"rank received {name}\\n".encode())
    if name == os.environ["LAST_SIGNAL"]:
        break
"""


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> list[tuple[Path, Command]]:
    """Run one command with many flags under torchrun and under reknit.

    Return the directory and output of each.
    """
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    argv = (
        f"--nproc_per_node=3 --master-port {port} --rdzv-id my.id --max-restarts 2 "
        "--log-dir logs -t 0:3,1:3 -r 2:1 --local-ranks-filter 0,2 --role trainer "
        "--duplicate-stdout-filters apple --duplicate-stderr-filters plum "
        "./report.py --tee x ${local_rank}"
    ).split()
    results = []
    for launcher in TORCHRUN, [*REKNIT, "run"]:
        with Sandbox(tmp_path_factory.mktemp("flags")) as sandbox:
            sandbox.script("report.py", REPORT)
            sandbox.env.pop("OMP_NUM_THREADS", None)
            command = sandbox.spawn([*launcher, *argv])
            assert command.wait() == 0, command.shown
            results.append((sandbox.directory, command))
    return results


def report(directory: Path, rank: int = 0) -> Any:
    return json.loads((directory / f"report-{rank}.json").read_text())


def test_environment_and_argv_match_torchrun(runs: list[tuple[Path, Command]]) -> None:
    table = (Path(__file__).parents[3] / "docs/reference/torchrun-flags.md").read_text()
    inherited = Sandbox(Path()).env.keys()
    differ = {"TORCHELASTIC_ERROR_FILE"}
    for rank in range(3):
        expected, actual = (report(directory, rank) for directory, _ in runs)
        assert actual["argv"] == expected["argv"]
        names = expected["env"].keys() - inherited | {"OMP_NUM_THREADS"}
        assert {
            name for name in names if f"`{name}`" not in table or name not in actual["env"]
        } == set()
        assert {n: actual["env"][n] for n in names - differ} == {
            n: expected["env"][n] for n in names - differ
        }
        assert actual["env"]["TORCHELASTIC_ERROR_FILE"].endswith(f"/attempt_0/{rank}/error.json")


def test_log_files_and_console_match_torchrun(runs: list[tuple[Path, Command]]) -> None:
    def observed(directory: Path, command: Command) -> tuple[object, ...]:
        (logs,) = (directory / "logs").glob("my.id_*")
        files = {
            str(f.relative_to(logs)): sorted(f.read_text().splitlines())
            for f in logs.rglob("*")
            if f.is_file()
        }
        return (
            files,
            sorted(command.out),
            sorted(line for line in command.err if re.search(r"plum \d", line)),
        )

    expected, actual = (observed(*run) for run in runs)
    assert actual == expected


@pytest.mark.parametrize("target", ["app.pyc", "--run-path --no-python app.py"])
def test_target_runs_as_main_module_with_the_launchers_standard_streams(
    sandbox: Sandbox, target: str
) -> None:
    script = sandbox.script("app.py", "print(__name__, input().upper(), end='')")
    py_compile.compile(str(script), str(script.with_suffix(".pyc")))
    output = subprocess.check_output(
        [*REKNIT, "run", *target.split()], input=b"text\n", cwd=sandbox.directory, env=sandbox.env
    )
    assert output == b"__main__ TEXT"


def test_no_python_runs_program_from_path_with_pet_variables(sandbox: Sandbox) -> None:
    from torch.distributed.run import determine_local_world_size

    sandbox.env |= {
        "PET_NO_PYTHON": "1",
        "PET_STANDALONE": "1",
        "PET_NPROC_PER_NODE": "auto",
        "PET_RDZV_ID": "unused",
    }
    run = sandbox.call("run", "sh", "-c", "echo $RANK $WORLD_SIZE $TORCHELASTIC_RUN_ID")
    size = determine_local_world_size("auto")
    expected = [[str(rank), str(size)] for rank in range(size)]
    assert sorted(line.split()[:2] for line in run.out) == sorted(expected)
    assert "unused" not in run.out[0]


def test_max_restarts_allows_repeated_failures(sandbox: Sandbox) -> None:
    script = "echo $TORCHELASTIC_RESTART_COUNT; exit 3"
    run = sandbox.call("run", "--max-restarts=2", "--no-python", "sh", "-c", script, code=1)
    assert run.out == ["0", "1", "2"]


def start_waiting(sandbox: Sandbox, *flags: str, last: str, wrap: tuple[str, ...] = ()) -> Command:
    sandbox.script("wait.py", WAIT_FOR_SIGNALS)
    run = sandbox.start(
        "run", *flags, "wait.py", env=sandbox.env | {"LAST_SIGNAL": last}, wrap=wrap
    )
    run.until("rank is ready")
    return run


@pytest.mark.parametrize(
    ("name", "flags"),
    [("SIGINT", ()), ("SIGHUP", ()), ("SIGUSR1", ("--signals-to-handle=SIGUSR1",))],
)
def test_stop_signal_is_forwarded_and_stops_the_job(
    sandbox: Sandbox, name: str, flags: tuple[str, ...]
) -> None:
    run = start_waiting(sandbox, *flags, last=name, wrap=("env", "--default-signal"))
    run.signal(signal.Signals[name])
    assert run.wait() == 128 + signal.Signals[name], run.shown
    assert run.out == ["rank is ready", f"rank received {name}"]
    assert "saving a checkpoint" not in run.shown
    assert "no checkpoint" not in run.shown
    sandbox.assert_no_processes()


def test_user_signals_and_ignored_sighup_do_not_stop_the_job(sandbox: Sandbox) -> None:
    run = start_waiting(sandbox, "--nproc-per-node=2", last="SIGUSR2", wrap=("nohup",))
    until(lambda: len(run.out) == 2, "both ranks")
    run.signal(signal.SIGHUP)
    run.signal(signal.SIGUSR1)
    until(lambda: len(run.out) >= 4, "the signal on both ranks")
    run.signal(signal.SIGUSR2)
    assert run.wait() == 0, run.shown
    assert run.out[2:] == ["rank received SIGUSR1"] * 2 + ["rank received SIGUSR2"] * 2


def test_single_node_jobs_with_the_same_rdzv_id_are_independent(sandbox: Sandbox) -> None:
    flags = ("--rdzv-id", "same", "--rdzv-backend", "c10d", "--rdzv-endpoint", "localhost:0")
    first = start_waiting(sandbox, *flags, last="SIGTERM")
    assert sandbox.call("run", *flags, "--no-python", "printenv", "TORCHELASTIC_RUN_ID").out == [
        "same"
    ]
    first.signal(signal.SIGTERM)
    assert first.wait() == 128 + signal.SIGTERM


def test_settings_without_effect_are_reported(sandbox: Sandbox) -> None:
    sandbox.script("reknit.toml", "spares = 2")
    shown = sandbox.call(
        "run", "--checkpoint-every-steps=5", str(sandbox.script("empty.py", "pass"))
    ).shown
    assert "ignoring spares" in shown
    assert "2 spares" not in shown
    assert "--checkpoint-every-steps had no effect" in shown
