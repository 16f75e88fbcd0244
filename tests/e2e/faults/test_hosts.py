"""Network and process faults in a job on four hosts.

All tests share the job, and the last one verifies its steps.
"""

from __future__ import annotations

import contextlib
import itertools
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from harness.processes import send_signal
from support.runs.multi_host_job import MultiHostJob, multi_host_job
from support.runs.timings import record

SEND_GARBAGE = """
import contextlib, random, socket, sys, time
rng, connections = random.Random(0), []
while True:
    host, _, port = rng.choice(sys.argv[1:]).rpartition(":")
    with contextlib.suppress(OSError):
        connections.append(socket.create_connection((host, int(port)), timeout=0.5))
        payloads = [b"", b"GET / HTTP/1.1\\r\\n\\r\\n", rng.randbytes(300), bytes(64)]
        connections[-1].sendall(rng.choice(payloads))
    if len(connections) > 30:
        connections.pop(0).close()
    time.sleep(0.01)
"""


@pytest.fixture(scope="module")
def shared_job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MultiHostJob]:
    with multi_host_job(tmp_path_factory.mktemp("job"), "abcd", "--last-call=120") as job:
        job.pace = 0.2  # Each of the four workers has only two micro-batches per step.
        job.start()
        yield job


@contextlib.contextmanager
def unplugged(job: MultiHostJob, worker: str) -> Iterator[None]:
    job.hosts.unplug(job.host(worker))
    try:
        yield
    finally:
        job.hosts.plug(job.host(worker))


def test_slow_host_causes_no_membership_change(job: MultiHostJob) -> None:
    generation = job.world()["generation"]
    job.hosts.slow(job.host("b"), "2mbit")
    try:
        job.wait_for_steps(job.workers, 4)
    finally:
        job.hosts.fast(job.host("b"))
    assert job.world()["generation"] == generation


def test_ring_order_avoids_a_path_that_drops_packets_in_one_direction(job: MultiHostJob) -> None:
    first, second = job.ring()[:2]
    with job.recovers() as since:
        job.hosts.lose(job.host(second), job.host(first))
        try:
            record("path lost", job.wait_for_recovery(since, job.workers))
            ring = job.ring()
            assert abs(ring.index(first) - ring.index(second)) == 2, ring
        finally:
            job.hosts.deliver(job.host(second), job.host(first))


@pytest.mark.skipif(not shutil.which("nft"), reason="needs nftables")
def test_node_that_loses_large_packets_is_evicted_until_it_is_repaired(job: MultiHostJob) -> None:
    """As with a wrong MTU on a VPN, TCP connects and the broker stays reachable."""
    healthy = job.workers - {"a-0"}
    peers = ",".join(job.host(worker).address for worker in healthy)
    rules = (
        "add table ip mtu; add chain ip mtu input { type filter hook input priority 0; }; "
        f"add rule ip mtu input ip saddr {{ {peers} }} meta length > 1400 drop"
    )
    with job.recovers(restarted={"a-0"}) as since:
        job.hosts.at(job.host("a"), "nft", rules)
        try:
            record("large packets lost", job.wait_for_recovery(since, healthy))
            job.wait_for_steps(healthy, 15)  # Leaves the node time to return too early.
            worlds = job.events("world.changed", since)
            assert len(worlds) <= 5
            assert not any(world["added"] for world in worlds)
        finally:
            job.hosts.at(job.host("a"), "nft", "delete table ip mtu")


def test_frozen_node_is_evicted_and_rejoins(job: MultiHostJob) -> None:
    """The agent is frozen too, so it cannot report the state of its worker."""
    pids = job.pids("a")
    with job.recovers(restarted={"a-0"}):
        frozen_at = send_signal(signal.SIGSTOP, *pids)
        try:
            record("node frozen", job.wait_for_recovery(frozen_at, job.workers - {"a-0"}))
        finally:
            send_signal(signal.SIGCONT, *pids)


def test_worker_is_killed_during_recovery_from_a_lost_host(job: MultiHostJob) -> None:
    pid = job.worker_pids()["c-0"]
    with job.recovers(restarted={"b-0", "c-0"}) as since, unplugged(job, "b-0"):
        record(
            "host lost, until the eviction",
            job.wait_for_event("world.changed", since)["at"] - since,
        )
        job.wait_for_recovery(send_signal(signal.SIGKILL, pid), {"a-0", "d-0"})


def test_sole_survivor_continues_while_garbage_arrives_at_all_ports(job: MultiHostJob) -> None:
    *victims, survivor = job.ring()
    addresses = [member["address"] for member in job.world()["members"]]
    command = [*job.host(survivor).wrap, sys.executable, "-c", SEND_GARBAGE, *addresses]
    with subprocess.Popen(command) as sender:
        try:
            with job.recovers(restarted=victims):
                job.wait_for_steps(job.workers, 5)
                killed_at = send_signal(
                    signal.SIGKILL, *(job.worker_pids()[victim] for victim in victims)
                )
                record("three of four workers killed", job.wait_for_recovery(killed_at, [survivor]))
            assert sender.poll() is None
        finally:
            sender.kill()
    assert job.wait_for_event("ring.recovered", killed_at)["computed_again"] < 8, (
        "the survivor repeated its own slots"
    )


def test_partition_stops_the_half_without_the_broker(job: MultiHostJob) -> None:
    """Both halves have the minimum number of nodes."""
    connected, isolated = {"a-0", "b-0"}, {"c-0", "d-0"}
    with job.recovers(restarted=isolated):
        job.hosts.split(*map(job.host, isolated))
        split_at = time.time()
        try:
            record("partition", job.wait_for_recovery(split_at, connected))
            job.wait_for_steps(connected, 10)  # Leaves the other half time to misbehave.
            # The step that was in flight may have been committed just before the partition.
            assert len({step.step for step in job.steps(split_at) if step.worker in isolated}) <= 1
        finally:
            for worker in isolated:
                job.hosts.plug(job.host(worker))


def test_partition_stops_one_half_when_both_reach_the_broker(job: MultiHostJob) -> None:
    """No ring order avoids this partition, so the membership service evicts one half after several
    attempts.
    """
    halves = [{"a-0", "b-0"}, {"c-0", "d-0"}]
    paths = [(job.host(one), job.host(other)) for one, other in itertools.product(*halves)]
    pids, since = job.worker_pids(), time.time()
    for path in paths:
        job.hosts.cut(*path)
    try:
        evicted = job.wait_for(lambda: job.evicted(since), "an eviction")
        assert evicted in halves
        record("partition of the ring only", job.wait_for_recovery(since, job.workers - evicted))
        world = next(world for world in job.events("world.changed", since) if world["removed"])
        assert set(world["partitioned"]) == evicted
        for worker in evicted:
            job.wait_for_event(
                "monitor.alert",
                since,
                alert="worker-lost",
                severity="warning",
                subject=worker,
                state="raised",
            )
        job.wait_for_steps(job.workers - evicted, 5)
        assert not [
            s for s in job.steps() if s.worker in evicted and s.generation >= world["generation"]
        ]
    finally:
        for path in paths:
            job.hosts.heal(*path)
    job.wait_until_training()
    assert {worker for worker, pid in job.worker_pids().items() if pid != pids[worker]} == evicted
    for worker in evicted:
        job.wait_for_event(
            "monitor.alert", since, alert="worker-lost", subject=worker, state="cleared"
        )


def test_gossip_reports_a_lost_host(job: MultiHostJob) -> None:
    """On a busy machine other evidence can arrive first, so the test repeats the fault until gossip
    takes part.
    """
    assert job.wait_for_event("job.submitted")["gossip"] == "train"
    for node in itertools.islice(itertools.cycle(job.nodes), 9):
        worker = f"{node}-0"
        with job.recovers(restarted={worker}) as since:
            job.hosts.unplug(job.host(node))
            try:
                record(
                    "host lost with gossip", job.wait_for_recovery(since, job.workers - {worker})
                )
            finally:
                job.hosts.plug(job.host(node))
        evidence = job.wait_for_event("world.changed", since, removed=[worker])["evidence"]
        if any(item["source"] == "gossip" and item["about"] in (node, worker) for item in evidence):
            return
    pytest.fail("no eviction was based on gossip")


def test_all_steps_are_bitwise_identical_to_a_run_without_failures(job: MultiHostJob) -> None:
    job.assert_bitwise_identical()
    assert job.json("ledger", "verify")["ok"]
