"""Errors and interruptions of ``reknit run`` before it starts a job."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys

import pytest

from support.launchers import Command, Place

SCRIPT = "print('script-started')\n"

SLOW_IMPORT = """
import reknit.cli, signal, sys, time

# A shell that runs the tests in the background ignores SIGINT, and its children inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name == "reknit.cli.commands.up":
            print("importing", file=sys.stderr, flush=True)
            time.sleep(1000)

sys.meta_path.insert(0, Blocker())
reknit.cli.main()
"""


def rejected(place: Place, *flags: str, code: int = 2) -> str:
    """Run a command that must fail without leaving a job or a process behind, and return its output."""
    run = place.call("run", "--job", "j", *flags, str(place.script("s.py", SCRIPT)), code=code)
    assert "Traceback" not in run.shown
    assert "script-started" not in run.shown
    assert not (place.home / "jobs" / "j").exists()
    place.nothing_left()
    return run.shown


@pytest.mark.parametrize(
    ("flag", "value", "token"),
    [
        ("--checkpoint-dir", "file:///proc/x", "/proc/x"),
        ("--checkpoint-dir", "foo://bucket/x", "foo://bucket/x"),
        ("--discover", "file:/no/such/list", "No such file or directory"),
        ("--label", "rack", "KEY=VALUE"),
        ("--preempt-file", "s.py", "s.py"),
        ("--preempt-url", "ibm", "azure"),
    ],
)
def test_run_rejects_an_unusable_flag_value(place: Place, flag: str, value: str, token: str) -> None:
    assert token in rejected(place, flag, value)


def test_run_reports_the_error_of_a_discovery_script(place: Place) -> None:
    script = place.script("hosts.sh", "#!/bin/sh\necho no API key >&2\nexit 7\n")
    script.chmod(0o755)
    assert "no API key" in rejected(place, "--discover", f"script:{script}")


def test_run_rejects_nccl_without_a_gpu(place: Place) -> None:
    place.env["CUDA_VISIBLE_DEVICES"] = ""
    assert "--transport tcp" in rejected(place, "--transport", "nccl")


def test_run_names_a_port_in_use(place: Place) -> None:
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        port = str(occupied.getsockname()[1])
        output = rejected(place, "--port", port)
    assert port in output
    assert "--port" in output


def test_run_names_an_unreachable_broker_without_its_password(place: Place) -> None:
    output = rejected(place, "--nats", "nats://user:hunter2@127.0.0.1:1", code=75)
    assert "127.0.0.1:1" in output
    assert "hunter2" not in output


@pytest.mark.parametrize(("arguments", "code"), [(("doctor",), 1), (("run", "s.py"), 2)])
def test_command_fails_when_no_directory_can_hold_a_socket(place: Place, arguments: tuple[str, ...], code: int) -> None:
    place.script("s.py", SCRIPT)
    (tmpdir := place.folder / ("0" * 116)).mkdir()
    main = "from reknit.config import socket_folder; socket_folder._ELSEWHERE = (); from reknit.cli import main; main()"
    command = Command(
        place, [sys.executable, "-c", main, *arguments], place.env | {"TMPDIR": str(tmpdir)}, subprocess.PIPE
    )
    assert command.wait() == code, command.shown
    assert "TMPDIR" in command.shown
    assert not list(place.home.glob("jobs/*"))


def test_ctrl_c_during_imports_exits_without_a_traceback(place: Place) -> None:
    command = Command(place, [sys.executable, str(place.script("early.py", SLOW_IMPORT))], place.env, subprocess.PIPE)
    place.commands.append(command)
    command.until("importing")
    command.signal(signal.SIGINT)
    assert command.wait() == 130
    assert "Traceback" not in command.shown


def test_package_is_executable_as_a_module() -> None:
    assert subprocess.check_output([sys.executable, "-m", "reknit", "--version"], text=True).startswith("reknit ")
