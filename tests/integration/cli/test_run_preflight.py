"""Errors and interruptions of ``reknit run`` before it starts a job."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys

import pytest

from harness.sandbox import Command, Sandbox

SCRIPT = "print('script-started')\n"

SLOW_IMPORT = """
import reknit.cli, sys, time

class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name == "reknit.cli.cluster":
            print("importing", file=sys.stderr, flush=True)
            time.sleep(1000)

sys.meta_path.insert(0, Blocker())
reknit.cli.main()
"""


def rejected(sandbox: Sandbox, *flags: str, code: int = 2) -> str:
    """Run a command that must fail without leaving a job or a process behind, and return its
    output.
    """
    run = sandbox.call("run", "--job", "j", *flags, str(sandbox.script("s.py", SCRIPT)), code=code)
    assert "Traceback" not in run.shown
    assert "script-started" not in run.shown
    assert not (sandbox.home / "jobs" / "j").exists()
    sandbox.assert_no_processes()
    return run.shown


@pytest.mark.parametrize(
    ("flag", "value", "token"),
    [
        ("--checkpoint-dir", "file:///proc/x", "/proc/x"),
        ("--checkpoint-dir", "foo://bucket/x", "foo://bucket/x"),
        ("--discover", "file:/no/such/list", "No such file or directory"),
        ("--preempt-file", "s.py", "s.py"),
        ("--preempt-url", "ibm", "azure"),
    ],
)
@pytest.mark.slow
def test_run_rejects_an_unusable_flag_value(
    sandbox: Sandbox, flag: str, value: str, token: str
) -> None:
    assert token in rejected(sandbox, flag, value)


def test_run_reports_the_error_of_a_discovery_script(sandbox: Sandbox) -> None:
    script = sandbox.script("hosts.sh", "#!/bin/sh\necho no API key >&2\nexit 7\n")
    script.chmod(0o755)
    assert "no API key" in rejected(sandbox, "--discover", f"script:{script}")


@pytest.mark.slow
def test_run_rejects_nccl_without_a_gpu(sandbox: Sandbox) -> None:
    sandbox.env["CUDA_VISIBLE_DEVICES"] = ""
    assert "--transport tcp" in rejected(sandbox, "--ring", "--transport", "nccl")


def test_run_names_a_port_in_use(sandbox: Sandbox) -> None:
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        port = str(occupied.getsockname()[1])
        output = rejected(sandbox, "--port", port)
    assert port in output
    assert "--port" in output


@pytest.mark.slow
def test_run_names_an_unreachable_broker_without_its_password(sandbox: Sandbox) -> None:
    output = rejected(sandbox, "--nats", "nats://user:hunter2@127.0.0.1:1", code=75)
    assert "127.0.0.1:1" in output
    assert "hunter2" not in output


@pytest.mark.parametrize(
    ("arguments", "code"),
    [pytest.param(("doctor",), 1, marks=pytest.mark.slow), (("run", "s.py"), 2)],
)
def test_command_fails_when_no_directory_can_hold_a_socket(
    sandbox: Sandbox, arguments: tuple[str, ...], code: int
) -> None:
    sandbox.script("s.py", SCRIPT)
    (tmpdir := sandbox.directory / ("0" * 116)).mkdir()
    main = (
        "import reknit.cli, reknit.config.sockets as sockets; sockets._FALLBACKS = (); "
        "reknit.cli.main()"
    )
    command = Command(
        sandbox,
        [sys.executable, "-c", main, *arguments],
        sandbox.env | {"TMPDIR": str(tmpdir)},
        subprocess.PIPE,
    )
    assert command.wait() == code, command.shown
    assert "TMPDIR" in command.shown
    assert not list(sandbox.home.glob("jobs/*"))


def test_ctrl_c_during_imports_exits_without_a_traceback(sandbox: Sandbox) -> None:
    command = Command(
        sandbox,
        [sys.executable, str(sandbox.script("early.py", SLOW_IMPORT))],
        sandbox.env,
        subprocess.PIPE,
    )
    sandbox.commands.append(command)
    command.until("importing")
    command.signal(signal.SIGINT)
    assert command.wait() == 130
    assert "Traceback" not in command.shown


def test_package_is_executable_as_a_module() -> None:
    assert subprocess.check_output(
        [sys.executable, "-m", "reknit", "--version"], text=True
    ).startswith("reknit ")


@pytest.mark.slow
def test_run_notes_that_the_file_timer_has_no_effect(sandbox: Sandbox) -> None:
    sandbox.env["TORCHELASTIC_ENABLE_FILE_TIMER"] = "1"
    assert "FILE_TIMER has no effect" in rejected(sandbox, "--preempt-file", "s.py")
