"""What the commands of a job do around a takeover. The nodes use different loopback addresses."""

from __future__ import annotations

import re
import shlex
import signal
import socket

import boto3
import pytest

from harness.checkpoints import broker_addresses, readable_checkpoints
from harness.clusters import free_ports
from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT
from support.runs.failover_job import FailoverJob
from support.servers.object_server import BUCKET, ObjectServer

TERMINATED = 128 + signal.SIGTERM


@pytest.mark.parametrize("mode", ["ring", "restart"])
def test_drained_host_hands_over_and_sigterm_to_all_nodes_does_not(sandbox: Sandbox, mode) -> None:
    """The job then starts again on node a, whose disk has the log from before the handover."""
    job = FailoverJob(sandbox, mode)
    job.start_with_host(*"abc")
    job.command("a", "drain", "a")
    assert job.wait_for_exit(job.launchers["a"]) == 0, job.describe()
    job.wait_for_takeover(*"bc")

    for node in "bc":
        job.launchers[node].signal(signal.SIGTERM)
    job.finish(job.launchers["b"], job.launchers["c"], code=TERMINATED)
    assert len(job.takeovers()) == 1, job.describe()
    assert "FAILED" not in job.describe()
    before = job.steps()
    saved = readable_checkpoints(job.checkpoint_dir, job.name)[0].step
    assert saved >= before[-1].number

    job.start_with_host("a")
    assert job.steps()[len(before)].number == saved
    job.complete("a")


@pytest.mark.parametrize(
    ("mode", "shares_home"), [("ring", False), ("restart", False), ("ring", True)]
)
def test_suspended_host_rejoins_and_later_takes_over_again(
    sandbox: Sandbox, mode, shares_home
) -> None:
    """A suspended host keeps the lock of its broker, as a dead one does on NFS."""
    job = FailoverJob(sandbox, mode)
    job.shares_home = shares_home
    job.start_with_host(*"ab")
    job.signal("a", signal.SIGSTOP)
    job.wait_for_takeover("b")
    job.signal("a", signal.SIGCONT)
    job.launchers["a"].until("node a is joining")
    job.wait_until_training(*"ab")

    job.kill_node("b")
    job.wait_for_takeover("a")
    job.complete("a")


def test_follower_outlasts_the_loss_of_all_nodes(sandbox: Sandbox) -> None:
    job = FailoverJob(sandbox, "restart")
    job.start_with_host("a")
    flags = "--job", job.name, "--checkpoint-dir", job.checkpoint_dir
    follower = job.start_command("laptop", "events", "--follow", *flags)
    follower.until("world.changed")
    job.kill_node("a")
    job.start("a")
    job.wait_until_training("a")
    job.complete("a")
    assert follower.wait() == 0, follower.shown
    assert "outcome=completed" in follower.shown


def test_returning_nodes_do_not_undo_a_stop(sandbox: Sandbox) -> None:
    """The former host and a follower are suspended while the job is stopped."""
    job = FailoverJob(sandbox, "ring")
    job.start_with_host(*"abc")
    for node in "ab":
        job.signal(node, signal.SIGSTOP)
    job.wait_for_takeover("c")
    job.command("c", "stop")
    job.wait_for_exit(job.launchers["c"])

    for node in "ab":
        job.signal(node, signal.SIGCONT)
        assert job.wait_for_exit(job.launchers[node]) == 1, job.describe()
        assert "ended while this node was disconnected" in job.launchers[node].shown
    assert job.takeovers() == ["c"]


def test_launchers_that_share_a_state_directory_take_over(sandbox: Sandbox) -> None:
    job = FailoverJob(sandbox, "ring")
    job.shares_home = True
    job.start_with_host(*"abc")
    job.kill_node("a")
    host = job.wait_for_takeover(*"bc")
    job.launchers[host].signal(signal.SIGTERM)
    (last,) = set("bc") - {host}
    job.wait_for_takeover(last)
    job.complete(last)
    job.assert_no_step_was_repeated()


def test_storage_outage_moves_nothing(sandbox: Sandbox, monkeypatch) -> None:
    server = ObjectServer()
    sandbox.cleanup.callback(server.close)
    for name, value in server.env.items():
        monkeypatch.setenv(name, value)
    boto3.client("s3").create_bucket(Bucket=BUCKET)
    job = FailoverJob(sandbox, "ring")
    job.checkpoint_dir = f"s3://{BUCKET}/runs"
    job.variables |= server.env
    job.start_with_host(*"ab")
    server.unavailable = True
    job.wait_until_training(*"ab", steps=12)  # The host's lease would expire after 10 s.
    server.unavailable = False
    job.wait_until_training(*"ab")
    job.complete(*"ab")
    assert not job.takeovers(), job.describe()


def test_job_starts_if_its_host_dies_before_the_training(sandbox: Sandbox) -> None:
    job = FailoverJob(sandbox, "ring", steps=3)
    job.flags.append("--nnodes=3")
    job.start("a").until("job job")
    job.start("b").until("is joining")
    job.kill_node("a")
    for node in "cd":
        job.start(node)
    job.complete(*"bcd")


def test_node_starts_the_broker_if_its_host_dies_before_the_login(sandbox: Sandbox) -> None:
    """The test stands in for the host, and closes the port after it has greeted the node once."""
    job = FailoverJob(sandbox, "ring", steps=3)
    job.flags.append("--nnodes=2")
    job.start("a").until("job job")
    host, port = broker_addresses(job.checkpoint_dir, job.name)[0].split(":")
    with socket.create_connection((host, port)) as connection:
        greeting = connection.makefile("rb").readline()
    job.kill_node("a")

    with socket.create_server((host, int(port))) as server:
        server.settimeout(TIMEOUT)
        job.start("b")
        with server.accept()[0] as connection:
            connection.sendall(greeting)
    job.wait_on("b", lambda: job.pids("b", "nats-server"), "a broker")
    job.start("c")
    job.complete(*"bc")


def test_late_node_trains_only_if_its_command_requests_it(sandbox: Sandbox) -> None:
    job = FailoverJob(sandbox, "ring", steps=3)
    job.start("a")
    job.complete("a")

    def train(node: str, *flags: str) -> list[int]:
        known = len(job.steps())
        assert job.wait_for_exit(job.start(node, *flags)) == 0, job.describe()
        return [step.number for step in job.steps()[known:]]

    for node in "ab":
        assert train(node) == []
        assert "--resume never" in job.launchers[node].shown
    assert train("b", "--resume=never") == [0, 1, 2]
    job.step_count = 4
    assert job.wait_for_exit(job.start("a")) == 2, job.describe()
    assert train("c", "--resume=never") == [0, 1, 2, 3]
    job.step_count = 6
    assert train("a", "--resume=latest") == [4, 5]
    assert train("b") == []


def test_commands_in_the_summary_work_on_a_machine_outside_the_job(sandbox: Sandbox) -> None:
    job = FailoverJob(sandbox, "ring", steps=3)
    launcher = job.start("a")
    job.complete("a")

    summary = launcher.shown.partition("completed: ")[2]
    commands = [shlex.split(text) for text in re.findall(r"`reknit (.+?)`", summary)]
    assert [words[0] for words in commands] == ["checkpoints", "report"], launcher.shown
    for words in commands:
        sandbox.call(*words)
    assert (sandbox.directory / "model.safetensors").exists()


def test_host_keeps_serving_nodes_that_do_not_share_its_directory(sandbox: Sandbox) -> None:
    job = FailoverJob(sandbox, "ring")
    job.flags += ["--no-checkpoints", f"--rdzv-endpoint=127.0.0.2:{free_ports(1)[0]}"]
    job.start("a").until("job job")
    job.checkpoint_dir += "-of-b"
    job.start("b", "--rdzv-conf=is_host=0")
    job.wait_until_training(*"ab")
    job.command("a", "drain", "a")
    job.launchers["a"].until("runs its broker")
    job.complete("b")
    assert job.wait_for_exit(job.launchers["a"]) == 0, job.describe()
    assert not job.takeovers()


def test_nodes_of_a_separate_control_plane_elect_no_host(sandbox: Sandbox) -> None:
    job = FailoverJob(sandbox, "ring", steps=3)
    job.shares_home = True
    job.up()
    job.start("a")
    job.complete("a")
    assert not broker_addresses(job.checkpoint_dir, job.name)


@pytest.mark.parametrize("mode", ["ring", "restart"])
def test_last_node_saves_while_it_waits_for_a_replacement(sandbox: Sandbox, mode) -> None:
    job = FailoverJob(sandbox, mode)
    job.flags += ["--nnodes=2", "--checkpoint-every-steps=100000"]
    job.start("a")
    job.launchers["a"].until("dashboard")
    job.start("b")
    job.wait_until_training(*"ab", steps=12)
    job.kill_node("b")
    job.launchers["a"].until("saved the snapshot of step")
    assert readable_checkpoints(job.checkpoint_dir, job.name)[0].step > 0
    job.start("c")
    job.wait_until_training(*"ac")
    job.complete(*"ac")
