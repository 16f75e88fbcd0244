"""The node with the control plane fails, leaves or is cut off. Each host is a network namespace."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator

import pytest

from harness.checkpoints import readable_checkpoints
from harness.hosts import NETWORK, Hosts, NoHosts
from harness.leases import Disconnection
from harness.sandbox import Sandbox
from support.runs.failover_job import STEPS, FailoverJob

DISCONNECTED = "no connection to the broker"
REJOINING = "rejoining the job"
# A census takes three readings that are 7.5 s apart, and each step takes at least a second.
STEPS_PER_CENSUS = 25


@pytest.fixture
def network() -> Iterator[Hosts]:
    try:
        with Hosts() as created:
            yield created
    except NoHosts as error:
        pytest.skip(str(error))


def kill(job: FailoverJob, node: str) -> None:
    job.kill_node(node)


def give_notice(job: FailoverJob, node: str) -> None:
    job.sandbox.open(f"notice-{node}")
    assert job.wait_for_exit(job.launchers[node]) == 128 + signal.SIGTERM, job.describe()


def cut_power(job: FailoverJob, node: str) -> None:
    job.cut_power(node)


@pytest.mark.parametrize(
    ("mode", "storage", "faults"),
    [
        ("ring", "file", (kill, give_notice, cut_power)),
        ("ring", "s3", (cut_power, kill, give_notice)),
        ("restart", "file", (cut_power, kill, give_notice)),
        ("restart", "s3", (give_notice, cut_power, kill)),
    ],
    ids=["ring-file", "ring-s3", "restart-file", "restart-s3"],
)
def test_job_outlives_all_of_its_original_nodes(
    sandbox: Sandbox, network: Hosts, mode, storage, faults
) -> None:
    job = FailoverJob(sandbox, mode, network)
    if mode == "restart":
        job.flags.append("--snapshot-every=1")
    if storage == "s3":
        job.use_object_store()
    for node in "abc":
        job.start(node, f"--preempt-file=notice-{node}")
    job.wait_until_training(*"abc")
    (host,) = (node for node in "abc" if job.pids(node, "nats-server"))

    survivors = set("abc")
    for fault in faults:
        survivors.remove(host)
        if not survivors:
            survivors.add("d")
            job.start("d")
            job.wait_until_training("d")
        # A snapshot of the current ranks must have reached a second node.
        job.wait_until_training(*survivors, steps=3)
        fault(job, host)
        host = job.wait_for_takeover(*survivors)

    job.complete("d")
    assert len(job.takeovers()) == 3, job.describe()
    if mode == "ring":
        job.assert_no_step_was_repeated()
    else:
        assert [step.number for step in job.steps()].count(0) <= 3, job.describe()


def test_follower_that_is_cut_off_or_suspended_takes_nothing_over(
    sandbox: Sandbox, network: Hosts
) -> None:
    """Node b first sees refused connections, then silence, and is finally suspended."""
    job = FailoverJob(sandbox, "ring", network)
    job.start_with_host(*"ab")
    a, b = (job.host_of[node] for node in "ab")

    rules = (
        "table ip firewall { chain input { type filter hook input priority 0; "
        f"ip saddr {b.address} meta l4proto tcp reject with tcp reset; ip saddr {b.address} drop; "
        "}; }"
    )
    network.at(a, "nft", rules)
    job.launchers["b"].until(DISCONNECTED)
    job.wait_until_training("a", steps=5)
    network.unplug(b)
    network.at(a, "nft", "flush ruleset")
    job.wait_until_training("a", steps=STEPS_PER_CENSUS)
    job.signal("b", signal.SIGSTOP)
    job.wait_until_training("a", steps=12)
    network.plug(b)
    job.signal("b", signal.SIGCONT)

    job.wait_until_training(*"ab")
    job.complete(*"ab")
    assert not job.takeovers(), job.describe()


def test_ranks_outlast_the_suspension_of_a_host_that_they_need(
    sandbox: Sandbox, network: Hosts
) -> None:
    job = FailoverJob(sandbox, "restart", network)
    job.flags += ["--nnodes=2", "--unresponsive-timeout=3600"]
    job.start_with_host(*"ab")
    outage = Disconnection(job.checkpoint_dir, job.name)

    job.signal("a", signal.SIGSTOP)
    job.wait_on("b", lambda: job.takeovers() or outage.exceeds_expiry(), "renewals of node b")
    assert not job.takeovers(), job.describe()
    job.signal("a", signal.SIGCONT)

    job.complete(*"ab")
    job.assert_no_step_was_repeated()


def test_majority_replaces_a_host_that_is_cut_off(sandbox: Sandbox, network: Hosts) -> None:
    job = FailoverJob(sandbox, "ring", network)
    job.flags.append("--checkpoint-every-seconds=3")
    job.start_with_host(*"abc")

    network.unplug(job.host_of["a"])
    job.wait_for_takeover(*"bc")
    job.launchers["a"].until(REJOINING)

    def latest_writers() -> set[str]:
        latest = readable_checkpoints(job.checkpoint_dir, job.name)[0]
        return {worker.partition("-")[0] for worker in latest.writers}

    job.wait_on("abc", lambda: "a" not in latest_writers(), "a checkpoint of the majority")
    network.plug(job.host_of["a"])
    job.wait_until_training(*"abc")
    job.complete(*"abc")
    assert len(job.takeovers()) == 1, job.describe()
    job.assert_no_step_was_repeated(ignoring="a")
    assert readable_checkpoints(job.checkpoint_dir, job.name)[0].step == STEPS


def test_nodes_of_an_endpoint_find_the_moved_broker(sandbox: Sandbox, network: Hosts) -> None:
    job = FailoverJob(sandbox, "ring", network)
    job.flags.append(f"--rdzv-endpoint={NETWORK}.1")
    job.start_with_host(*"ab")
    job.kill_node("a")
    shutil.rmtree(job.home("a"))
    job.wait_for_takeover("b")

    job.start("c")
    job.wait_until_training("c")
    job.start("a")
    job.wait_until_training("a")
    assert not job.pids("a", "nats-server")
    job.complete(*"abc")
    job.assert_no_step_was_repeated()
