"""``reknit status`` and ``--discover`` on a two-node job.

Most tests share the job, and the last one finishes it.
"""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from harness.sandbox import WITHOUT_TORCH, Command, Sandbox
from harness.state_directory import endpoint_file
from harness.waiting import TIMEOUT
from support.runs.probes import GATED, events, poll, wait_for_scripts

SERVICES = {f"reknit-{name}" for name in ("membership", "shards", "checkpoint", "monitor")}


def write_hosts(sandbox: Sandbox, text: str) -> None:
    """Replace the host list atomically, so that the launcher never reads a part of it."""
    sandbox.script("hosts.new", text).replace(sandbox.directory / "hosts")


def nodes(sandbox: Sandbox) -> dict[str, dict[str, Any]]:
    return {row["node"]: row for row in sandbox.json("status", "--nodes", "--job", "j")}


@pytest.fixture(scope="module")
def launchers(module_sandbox: Sandbox) -> dict[str, Command]:
    sandbox = module_sandbox
    sandbox.env |= WITHOUT_TORCH
    sandbox.script("s.py", GATED)
    write_hosts(sandbox, "a\nb:2\nc:4  # never joins\n")
    command = ("run", "--job", "j", "--nnodes", "1:2", "--label", "rack=r1")
    discover = ("--discover", f"file:{sandbox.directory}/hosts")
    first = sandbox.start(*command, *discover, "--node", "a", "s.py")
    wait_for_scripts(first)
    second = sandbox.start(*command, "--node", "b", "s.py")
    wait_for_scripts(second, 2)  # The list assigns two workers to b.
    return {"a": first, "b": second}


@pytest.fixture
def sandbox(module_sandbox: Sandbox, launchers: dict[str, Command]) -> Sandbox:
    return module_sandbox


@pytest.mark.parametrize("is_secured", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_status_lists_services_before_the_first_job(tmp_path: Path, is_secured: bool) -> None:
    with Sandbox(tmp_path) as sandbox:
        if is_secured:
            sandbox.call("secure", "init")
        sandbox.call("up")
        broker = str(endpoint_file(sandbox.home))
        if is_secured:
            [broker] = sandbox.call("secure", "node", "viewer", "--job=j", "--role=reader").out
        for flags in ([], ["--nats", broker]):
            rows = sandbox.json("status", "--services", *flags)
            assert {row["name"] for row in rows if row["pid"]} == SERVICES


def test_status_shows_listed_hosts_and_node_labels(sandbox: Sandbox) -> None:
    hosts = {row["host"]: row for row in sandbox.json("status", "--job", "j")["hosts"]}
    assert {name: row["nodes"] for name, row in hosts.items()} == {"a": ["a"], "b": ["b"], "c": []}
    assert hosts["c"]["slots"] == 4
    assert {name: row["labels"]["rack"] for name, row in nodes(sandbox).items()} == {
        "a": "r1",
        "b": "r1",
    }


def test_status_lists_services_and_follows_a_restart(sandbox: Sandbox) -> None:
    def healthy_services() -> dict[str, Any] | None:
        rows = sandbox.json("status", "--services", "--job", "j")
        healthy = {row["name"]: row for row in rows if row["health"] == "passing"}
        return healthy if healthy.keys() == SERVICES else None

    services = poll(healthy_services, "all services to be healthy")
    assert services["reknit-monitor"]["address"].startswith("http://127.0.0.1:")
    assert "reknit-monitor" in sandbox.call("status", "--services", "--job", "j").shown

    follow = sandbox.start("status", "--services", "--follow", "--job", "j", "--json")
    killed = int(services["reknit-shards"]["pid"])

    def pids(change: str) -> set[int]:
        rows = map(json.loads, list(follow.out))
        return {
            int(row["pid"])
            for row in rows
            if (row["name"], row["what"]) == ("reknit-shards", change)
        }

    poll(lambda: killed in pids("joined"), "the initial listing")
    os.kill(killed, signal.SIGKILL)
    poll(
        lambda: killed in pids("left") and pids("joined") - {killed}, "the replacement to be listed"
    )
    follow.signal(signal.SIGINT)
    assert follow.wait() == 130


def test_node_is_not_shown_as_up_while_its_agent_is_frozen(sandbox: Sandbox) -> None:
    agent = [event["pid"] for event in events(sandbox, "j", "node.joined") if event["node"] == "b"][
        -1
    ]
    os.kill(agent, signal.SIGSTOP)
    try:
        assert nodes(sandbox)["b"]["state"] in {"unresponsive", "gone"}
    finally:
        os.kill(agent, signal.SIGCONT)
    poll(lambda: nodes(sandbox)["b"]["state"] == "up", "node b to be up again")


def test_node_drains_when_it_is_removed_from_the_host_list(
    sandbox: Sandbox, launchers: dict[str, Command]
) -> None:
    write_hosts(sandbox, "a:many\n")  # An invalid list is reported and ignored.
    launchers["a"].until("'many'")
    write_hosts(sandbox, "a\nc:4\n")
    assert launchers["b"].wait(TIMEOUT) == 0, launchers["b"].shown
    assert [event["target"] for event in events(sandbox, "j", "job.drain")] == ["b"]

    follow = sandbox.start("events", "--follow", "--json", "--job", "j")
    follow.until("job.submitted")
    sandbox.open("gate")
    assert launchers["a"].wait(TIMEOUT) == 0, launchers["a"].shown
    assert follow.wait() == 0, "--follow exits when the job has finished"
    assert {(row["state"], row["gone_at"] > 0) for row in nodes(sandbox).values()} == {
        ("gone", True)
    }
    assert len(sandbox.call("status", "--nodes", "--job", "j").out) >= 3  # A header and two nodes.
    sandbox.assert_no_processes()
