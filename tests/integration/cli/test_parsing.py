"""Tests for command-line validation: invalid input exits with code 2 and prints the cause and a
hint.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command
from typer.testing import CliRunner, Result

import reknit
from reknit.cli.app import application
from reknit.config.home import Home
from reknit.launcher import doctor


@pytest.fixture(autouse=True)
def _clean(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in list(os.environ):
        if name.startswith(("REKNIT_", "PET_")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.chdir(tmp_path)


def call(*args: str) -> Result:
    return CliRunner().invoke(application(), list(args))


def rejected(*args: str, code: int = 2) -> str:
    result = call(*args)
    assert result.exit_code == code, result.output
    assert not result.stdout, "errors must not be written to stdout"
    assert "Traceback" not in result.stderr
    return result.stderr


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["nope.py"], "the script 'nope.py' does not exist"),
        (["sh", "train"], "with -m instead; see docs/how-to/training-tools.md"),
        (["directory"], "is a directory without __main__.py"),
        (["-m", "no_such_module"], "there is no module 'no_such_module'"),
        (["broken.py"], "SyntaxError"),
        (["broken.py"], "def broken("),
        (
            ["--nnodes", "3:2", "fine.py"],
            "with 1 <= MIN <= MAX <= 100000 and STEP >= 1, not '3:2' (from flag --nnodes)",
        ),
        (["--nnodes", "2:8:0", "fine.py"], "nnodes must be a number of nodes"),
        (
            ["--ring", "--nnodes", "1,2,4", "fine.py"],
            "--nnodes 1,2,4 cannot be combined with --ring",
        ),
        (["--nnodes", "0", "fine.py"], "nnodes must be a number of nodes"),
        (["--nproc_per_node", "0", "fine.py"], "nproc_per_node must be an integer from 1"),
        (["--nproc-per-node", "many", "fine.py"], "Unsupported nproc_per_node value: many"),
        (["--nproc", "0", "fine.py"], "nproc_per_node must be an integer from 1"),
        (["--resume", "latest", "fine.py"], "--resume needs a job name"),
        (["--resume", "20260101-120000-0a1b2c", "fine.py"], "--resume needs a job name"),
        (["--resume", "train.py", "fine.py"], "resume must be auto, latest, never or a run ID"),
        (
            ["--label", "x", "fine.py"],
            "labels cannot be used: invalid label 'x': expected KEY=VALUE (from flag --label)",
        ),
        (
            ["--discover", "foo", "fine.py"],
            "invalid host discovery source 'foo' (from flag --discover)",
        ),
        (
            ["--slots", "x", "fine.py"],
            "slots must be an integer from 0 to 65536, not 'x' (from flag --slots)",
        ),
        (["--slots", "99999999999", "fine.py"], "slots must be an integer from 0 to 65536"),
        (["--grace", "soon", "fine.py"], "grace must be a number of at least 0, not 'soon'"),
        (["--slots", "-1", "fine.py"], "slots must be an integer from 0 to 65536"),
        (["--stuck-after", "-1", "fine.py"], "stuck_after must be a number of at least 0"),
        (["--job", "a.b", "fine.py"], "job must be a name of at most 64"),
        (["--node", "a b", "fine.py"], "node must be a name of at most 56"),
        (["--keep", "0", "fine.py"], "keep must be"),
        (["--port", "70000", "fine.py"], "port must be an integer from 0 to 65535"),
        (["--secret-file", "none", "fine.py"], "failed to read the secret file none"),
        (["--host", "203.0.113.1", "fine.py"], "cannot listen on '203.0.113.1'"),
        (["--host", "0.0.0.0", "fine.py"], "invalid --host 0.0.0.0"),
        (["--nats", "http://x", "fine.py"], "invalid broker address"),
        (
            ["--nats", "nats://u:secret@h:99999", "fine.py"],
            "invalid broker address 'nats://********@h:99999'",
        ),
        (["--nats", "none.json", "fine.py"], "none.json: No such file"),
        (["--nats", "h:1", "--standalone", "fine.py"], "cannot be combined"),
        (["--ring", "--tf-config", "fine.py"], "--tf-config can be used only in restart mode"),
        (["--spares=2", "fine.py"], "--spares can be used only in ring mode"),
        (["--ring", "--no-python", "true"], "--no-python can be used only in restart mode"),
        (["--no-python", "-m", "true"], "--no-python cannot be combined with --module"),
        (["--no-python", "fine.py"], "the program 'fine.py' does not exist or is not executable"),
        (["--rdzv-endpoint", "nats://u:p@h:4222", "fine.py"], "pass its address to --nats"),
        (["--rdzv-conf", "timeout", "fine.py"], "rdzv_conf must be a list of KEY=VALUE"),
        (
            ["--rdzv-conf", "timeout=soon", "fine.py"],
            "timeout must be a number above 0, not 'soon'",
        ),
        (["--tee", "4", "fine.py"], "tee must be 0, 1, 2 or 3"),
        (
            ["--signals-to-handle", "SIGKILL", "fine.py"],
            "signals_to_handle must be a list of signals",
        ),
        (["--nnodes=2", "--master-addr=203.0.113.1", "fine.py"], "export REKNIT_SECRET="),
        (["--no-such-flag", "fine.py"], "No such option"),
        ([], "Missing argument"),
    ],
)
@pytest.mark.slow
def test_run_rejects_invalid_arguments(tmp_path: Path, args: list[str], message: str) -> None:
    (tmp_path / "fine.py").write_text("")
    (tmp_path / "broken.py").write_text("def broken(\n")
    (tmp_path / "directory").mkdir()
    assert message in rejected("run", *args)


def test_error_does_not_reveal_password() -> None:
    Path("fine.py").write_text("")
    assert "secret" not in rejected("run", "--nats", "nats://u:secret@h:99999", "fine.py")


def test_module_is_found_without_importing_its_package(tmp_path: Path) -> None:
    (tmp_path / "pack").mkdir()
    (tmp_path / "pack/__init__.py").write_text("raise SystemExit('it ran')")
    (tmp_path / "pack/train.py").write_text("def broken(")
    assert "SyntaxError" in rejected("run", "-m", "pack.train")
    assert "has no __main__ module" in rejected("run", "-m", "pack")


@pytest.mark.parametrize(
    "subcommand",
    [
        ["status"],
        ["status", "--membership"],
        ["status", "--nodes"],
        ["status", "--services"],
        ["events"],
        ["alerts"],
        ["checkpoints", "ls"],
        ["ledger", "verify"],
        ["scale", "3"],
        ["drain", "n"],
        ["stop"],
    ],
)
def test_unknown_job_error_lists_known_jobs(tmp_path: Path, subcommand: list[str]) -> None:
    assert "no jobs have been run" in rejected(*subcommand)
    for job in ("mnist-1", "mnist-2"):
        (tmp_path / "home/jobs" / job).mkdir(parents=True)
    message = rejected(*subcommand, "--job", "mnist-3")
    assert "unknown job 'mnist-3'" in message
    assert "mnist-1" in message
    assert "mnist-2" in message


@pytest.mark.parametrize("number", ["x", "0", "1.5", ""])
def test_scale_rejects_invalid_worker_count(number: str) -> None:
    message = rejected("scale", number, "--job", "j")
    assert f"{number!r} must be an integer from 1 to 2147483647" in message


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["scale", "3", "--jbo", "j"], "No such option: --jbo"),
        (["stop", "--wait", "x"], "'x' must be a number of at least 0"),
        (["stop", "--wait", "-1"], "'-1' must be a number of at least 0"),
        (
            ["debug", "chaos", "flip-bit", "-w", "a-0", "--bit", "y"],
            "'y' must be an integer from -1 to",
        ),
        (
            ["up", "--port", "x"],
            "port must be an integer from 0 to 65535, not 'x' (from flag --port)",
        ),
    ],
)
def test_invalid_numbers_do_not_show_validator_messages(args: list[str], message: str) -> None:
    shown = rejected(*args)
    assert message in shown
    assert "Input should be" not in shown


@pytest.mark.parametrize(
    "flags", ["--nodes --services", "--all --membership", "--history", "--nodes --follow"]
)
def test_status_rejects_conflicting_options(flags: str) -> None:
    assert flags.rsplit(maxsplit=1)[-1] in rejected("status", *flags.split())


def test_loading_all_commands_does_not_import_torch() -> None:
    code = (
        "import sys, reknit.cli.app, reknit.launcher.command; reknit.cli.app.application(); "
        "print(*sys.modules)"
    )
    assert "torch" not in subprocess.check_output([sys.executable, "-c", code], text=True).split()


def test_run_imports_no_other_command() -> None:
    code = "import sys, reknit.cli.app; reknit.cli.app.application('run'); print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {name for name in modules if "reknit.cli." in name} == {
        "reknit.cli.app",
        "reknit.cli.run",
    }


def test_mistyped_command_suggests_closest_match() -> None:
    message = rejected("statsu")
    assert "No such command 'statsu'" in message
    assert "Did you mean 'status'" in message


def test_run_help_shows_only_nonzero_defaults() -> None:
    shown = " ".join(call("run", "--help-all").stdout.split())
    for default in ("[default: 30]", "[default: 100]", "[default: train]", "[default: 3]"):
        assert default in shown
    assert "[default: 0]" not in shown
    assert "SCRIPT" in shown


def test_down_explains_why_nothing_was_stopped(tmp_path: Path) -> None:
    result = call("down")
    assert result.exit_code == 0
    assert "nothing to stop" in result.stderr
    other = Home.at(str(tmp_path / "home")).job("mine")
    other.make()
    with other.lock_broker("run", wait=1.0) as held:
        assert held
        message = call("down").stderr
    assert "jobs with their own broker: mine" in message
    assert "still used by" not in message


def test_every_job_command_accepts_nats_option() -> None:
    pending: list[Any] = [get_command(application())]
    checked = set()
    while pending:
        command = pending.pop()
        pending += getattr(command, "commands", {}).values()
        flags = {flag for param in command.params for flag in param.opts}
        if "--job" in flags and command.name != "logs":  # It only reads local files.
            assert "--nats" in flags, command.name
            checked.add(command.name)
    assert {"run", "status", "flip-bit"} <= checked


def test_events_rejects_invalid_area_and_time() -> None:
    assert "did you mean 'world'?" in rejected("events", "--area", "wrld")
    assert "invalid --since 'soon'" in rejected("events", "--since", "soon")


def test_config_show_names_the_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "reknit.toml").write_text("slots = 8\nlast-call = 1.5\n")
    monkeypatch.setenv("REKNIT_SLOTS", "16")
    monkeypatch.setenv("PET_NNODES", "1:4")
    monkeypatch.setenv("REKNIT_SLOTZ", "16")
    result = call("config", "show", "--json")
    assert result.exit_code == 0
    rows = {row["name"]: row for row in json.loads(result.stdout)}
    assert (rows["slots"]["value"], rows["slots"]["source"]) == (16, "environment REKNIT_SLOTS")
    assert (rows["nnodes"]["value"], rows["nnodes"]["source"]) == ("1:4", "environment PET_NNODES")
    assert (rows["last_call"]["value"], rows["last_call"]["source"]) == (
        1.5,
        f"file {tmp_path / 'reknit.toml'}",
    )
    assert rows["keep"]["source"] == "default"
    assert rows["rollback_to"]["value"] is None
    assert "unknown environment variable REKNIT_SLOTZ; did you mean REKNIT_SLOTS?" in result.stderr
    assert "slots" in call("config", "show").stdout


def test_config_show_masks_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("SECRET", "NATS_SYSTEM_PASSWORD", "ALERT_COMMAND"):
        monkeypatch.setenv(f"REKNIT_{variable}", "hunter2")
    monkeypatch.setenv("REKNIT_ALERT_WEBHOOK", "https://example.org/hunter2")
    monkeypatch.setenv("REKNIT_NATS", "nats://user:hunter2@a:4222,nats://user:hunter2@b:4222")
    assert "hunter2" not in call("config", "show").output
    shown = call("config", "show", "--json").stdout
    assert "hunter2" not in shown
    assert {row["name"]: row["value"] for row in json.loads(shown)}[
        "nats"
    ] == "nats://********@a:4222,nats://********@b:4222"


def test_invalid_config_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "reknit.toml").write_text("slot = 8\n")
    message = rejected("status")
    assert "'slot' is not a setting" in message
    assert "did you mean 'slots'?" in message


@pytest.mark.slow
def test_doctor_runs_all_checks() -> None:
    result = call("doctor", "--json")
    findings = json.loads(result.stdout)
    assert {"python", "torch", "nats-server", "home", "disk", "clock"} <= {
        f["what"] for f in findings
    }
    assert {f["state"] for f in findings} <= {"ok", "warn", "fail"}
    assert all(f["todo"] for f in findings if f["state"] != "ok")
    assert result.exit_code == int(any(f["state"] == "fail" for f in findings))


@pytest.mark.parametrize(
    ("gpu", "build", "state", "note"),
    [
        (False, "2.13.0+cpu", "ok", ", a CPU build"),
        (False, "2.13.0", "ok", "; no GPU found, so the much smaller +cpu build is sufficient"),
        (True, "2.13.0", "ok", ""),
        (True, "2.13.0+cpu", "warn", ", a CPU build, although this machine has a GPU"),
    ],
)
def test_doctor_recommends_matching_torch_build(
    gpu: bool, build: str, state: str, note: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = tmp_path / "nvidia0"
    if gpu:
        device.touch()
    monkeypatch.setattr("reknit.launcher.doctor._GPUS", str(device).lstrip("/"))
    monkeypatch.setattr("importlib.metadata.version", lambda _: build)
    found = doctor._run_check("torch", doctor._check_torch)
    assert (found.state, found.found) == (state, build + note)


def test_doctor_reports_unwritable_state_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "_check_torch_features", str)  # Its subprocess imports torch.
    monkeypatch.setenv("REKNIT_HOME", "/proc/none")
    result = call("doctor")
    assert result.exit_code == 1
    assert "set REKNIT_HOME to a writable directory" in result.stdout


def test_help_and_version() -> None:
    assert "Training:" in call("--help").stdout
    assert call("--version").stdout == f"reknit {reknit.__version__}\n"
    for subcommand in ("run", "up", "checkpoints", "events"):
        assert call(subcommand, "-h").exit_code == 0


def test_run_leaves_no_job_when_broker_is_invalid(tmp_path: Path) -> None:
    """`--rdzv-id` creates the job's directory before the broker is located."""
    (tmp_path / "fine.py").write_text("pass\n")
    error = rejected("run", "--rdzv-id", "trial", "--nats", "missing.json", "fine.py")
    assert "missing.json: No such file" in error
    assert not list((tmp_path / "home" / "jobs").iterdir())
