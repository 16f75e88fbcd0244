"""Commands that inspect or change a running ring mode job. The tests share the job, and the last one finishes it."""

from __future__ import annotations

import fcntl
import json
import os
import pty
import re
import signal
import struct
import subprocess
import termios
import threading

import pytest

from support.agents import until
from support.ipv6 import has_ipv6
from support.launchers import REKNIT, Command, Sandbox
from support.runs.probes import TRAINING, committed_steps, latest_checkpoint_step, members, poll, wait_for_steps
from support.timeouts import TIMEOUT


class Terminal:
    """A command on a pseudo-terminal with 100 columns and 30 rows."""

    def __init__(self, *args: str, env: dict[str, str]) -> None:
        self._controller, self._terminal = pty.openpty()
        fcntl.ioctl(self._terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 30, 100, 0, 0))
        self.initial_mode = self.mode
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self._terminal)
        self.process = subprocess.Popen([*REKNIT, *args], env=env | {"TERM": "xterm"}, **streams)
        self._output = ""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def mode(self) -> list[object]:
        return termios.tcgetattr(self._terminal)

    def _read(self) -> None:
        while True:
            try:
                self._output += os.read(self._controller, 65536).decode(errors="replace")
            except OSError:
                return

    def press(self, keys: str) -> None:
        os.write(self._controller, keys.encode())

    def wait_for(self, text: str) -> None:
        until(lambda: text in re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", self._output), text, TIMEOUT, every=0.1)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._terminal)
        self._reader.join(1.0)
        os.close(self._controller)


@pytest.fixture(scope="module")
def run(module_sandbox: Sandbox) -> Command:
    """Three workers, which communicate over IPv6 if it is available."""
    host = ("--host", "::1") if has_ipv6() else ()
    script = str(module_sandbox.script("train.py", TRAINING))
    run = module_sandbox.start("run", "--ring", "--job", "t", "--node", "n", "--nproc-per-node", "3", *host, script)
    wait_for_steps(run, 5)
    return run


@pytest.fixture
def sandbox(module_sandbox: Sandbox, run: Command) -> Sandbox:
    return module_sandbox


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6 loopback")
def test_killed_worker_is_replaced_over_ipv6(sandbox: Sandbox, run: Command) -> None:
    before = members(sandbox, "t")
    assert [member["address"].rpartition(":")[0] for member in before.values()] == ["[::1]"] * 3
    os.kill(before["n-2"]["pid"], signal.SIGKILL)
    poll(lambda: members(sandbox, "t").get("n-2", before["n-2"])["pid"] != before["n-2"]["pid"], "the replacement")
    wait_for_steps(run)


def test_scale_rejects_more_workers_than_slots(sandbox: Sandbox) -> None:
    assert "slots" in sandbox.call("scale", "99", "--job", "t", code=2).shown


def test_drain_lists_the_valid_targets_when_the_target_is_unknown(sandbox: Sandbox) -> None:
    assert "n-0" in sandbox.call("drain", "n-7", "--job", "t", code=2).shown


def test_top_prints_the_status_when_it_has_no_terminal(sandbox: Sandbox) -> None:
    assert "n-0" in sandbox.call("top", "--job", "t").shown


def test_top_drains_and_scales_by_key_and_restores_the_terminal(sandbox: Sandbox) -> None:
    terminal = Terminal("top", "--job", "t", env=sandbox.env)
    try:
        terminal.wait_for("n-2")
        terminal.press("\x1b[B\x1b[Bdy")  # Select the second worker, drain it, and confirm.
        poll(lambda: members(sandbox, "t").keys() == {"n-0", "n-2"}, "the drain")
        terminal.press("s3\ry")
        poll(lambda: len(members(sandbox, "t")) == 3, "the new worker")
        terminal.press("q")
        assert terminal.process.wait(TIMEOUT) == 0
        assert terminal.mode == terminal.initial_mode
    finally:
        terminal.close()


def test_ledger_show_attributes_a_sample_to_the_worker_of_its_slot(sandbox: Sandbox) -> None:
    show = ("ledger", "show", "--job", "t")
    use = json.loads(poll(lambda: sandbox.call(*show, "--sample", "5", "--jsonl", code=None).out, "a record")[0])
    spans = map(json.loads, sandbox.call(*show, "--jsonl").out)
    (span,) = (span for span in spans if span["first"] <= use["step"] <= span["last"])
    assert use["worker"] == next(part["worker"] for part in span["ranges"] if use["slot"] < part["end"])
    first_row = sandbox.call(*show, "--sample", "5").out[1]
    assert (use["epoch"], first_row.split()[0]) == (0, "1"), "tables count epochs from 1, as progress lines do"
    sandbox.call(*show, "--sample", "99999999", code=2)


def test_draining_the_last_node_stops_the_job_with_a_checkpoint(sandbox: Sandbox, run: Command) -> None:
    follow = sandbox.start("events", "--follow", "--json", "--area", "world,shards", "--job", "t")
    follow.until("world.changed")
    sandbox.call("drain", "n", "--job", "t")
    assert run.wait(TIMEOUT) == 143, run.shown
    assert latest_checkpoint_step(sandbox, "t") == committed_steps(sandbox, "t") > 0

    rows = [json.loads(line) for line in list(follow.out)]
    assert {row["event"]["kind"].partition(".")[0] for row in rows} == {"world", "shards"}
    assert [row["seq"] for row in rows] == sorted(row["seq"] for row in rows)
