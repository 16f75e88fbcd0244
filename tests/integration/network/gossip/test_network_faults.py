"""Gossip between processes in separate network namespaces, whose links are cut and restored."""

from __future__ import annotations

import json
import math
import subprocess
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from typing import Any

import pytest

from harness.hosts import Hosts
from harness.waiting import until
from reknit.network.gossip.observers import aggregate_reports, observers
from support.membership.gossip_timing import FAST
from support.runs.multi_host_job import network

pytestmark = pytest.mark.slow

NAMES = [f"h{i}" for i in range(8)]
DETECTION_ROUNDS = math.ceil(FAST.silence_timeout / FAST.ping_interval) + 1
"""A node that has not replied for this many rounds of pings is reported."""


class GossipCluster:
    """One gossip process per host, and the latest report of each."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.reports: dict[str, dict[str, Any]] = {}
        self._processes: list[subprocess.Popen[str]] = []

    def start(self, name: str, *seeds: str) -> None:
        host = self.hosts.add(name)
        command = [
            sys.executable,
            "-m",
            "support.membership.gossip_node",
            name,
            host.address,
            *seeds,
        ]
        process = subprocess.Popen(
            [*host.wrap, *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={"PYTHONPATH": ":".join(sys.path)},
        )
        self._processes.append(process)
        threading.Thread(target=self._read, args=(name, process), daemon=True).start()

    def _read(self, name: str, process: subprocess.Popen[str]) -> None:
        for line in process.stdout:
            self.reports[name] = json.loads(line)

    def kill(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()

    def wait_for_rounds(self, rounds: int, invariant: Callable[[], bool] = lambda: True) -> None:
        """Wait until every process has sent more rounds of pings, and check the invariant
        meanwhile.
        """
        targets = {name: self.reports[name]["rounds"] + rounds for name in NAMES}

        def done() -> bool:
            assert invariant(), self.reports
            return all(self.reports[name]["rounds"] >= target for name, target in targets.items())

        until(done, f"{rounds} more rounds")

    def unreachable(self, *, ignoring: str = "") -> set[str]:
        """Return the nodes that the membership service would consider unreachable."""
        reports = {
            name: one["silent"]
            for name, one in self.reports.items()
            if name != ignoring and not one["isolated"]
        }
        return set(aggregate_reports(reports, observers(NAMES, FAST), FAST).unreachable)

    def agrees(self, names: Collection[str] = tuple(NAMES)) -> bool:
        """Return whether these nodes consider exactly each other alive."""
        return all(
            name in self.reports and self.reports[name]["alive"] == sorted(names) for name in names
        )


@pytest.fixture(scope="module")
def cluster() -> Iterator[GossipCluster]:
    with network() as hosts:
        cluster = GossipCluster(hosts)
        try:
            cluster.start("h0")
            until(lambda: cluster.reports, "the seed's address")
            for name in NAMES[1:]:
                cluster.start(name, cluster.reports["h0"]["address"])
            until(cluster.agrees, "all nodes know each other")
            cluster.wait_for_rounds(DETECTION_ROUNDS)
            until(
                lambda: (
                    not any(one["silent"] or one["isolated"] for one in cluster.reports.values())
                ),
                "all nodes reply",
            )
            yield cluster
        finally:
            cluster.kill()


def test_cut_link_makes_no_node_unreachable(cluster: GossipCluster) -> None:
    subject = next(
        name for name, watchers in observers(NAMES, FAST).items() if watchers.count("h1") == 1
    )
    path = cluster.hosts.hosts["h1"], cluster.hosts.hosts[subject]
    cluster.hosts.cut(*path)
    until(lambda: subject in cluster.reports["h1"]["silent"], "the observer reports its subject")
    cluster.wait_for_rounds(2 * DETECTION_ROUNDS, lambda: not cluster.unreachable())
    assert cluster.agrees()  # Indirect probes succeed.
    cluster.hosts.heal(*path)
    until(lambda: not cluster.reports["h1"]["silent"], "the observer withdraws its report")


def test_unplugged_host_is_unreachable_until_it_returns(cluster: GossipCluster) -> None:
    host = cluster.hosts.hosts["h3"]
    cluster.hosts.unplug(host)
    until(lambda: cluster.unreachable(ignoring="h3") == {"h3"}, "h3 is unreachable")
    until(lambda: cluster.reports["h3"]["isolated"], "h3 considers itself unhealthy")
    until(lambda: cluster.agrees(set(NAMES) - {"h3"}), "the other nodes remove h3")
    cluster.hosts.plug(host)
    until(lambda: cluster.agrees() and not cluster.unreachable(), "h3 has rejoined")


def test_partitions_merge_when_the_network_heals(cluster: GossipCluster) -> None:
    minority = [cluster.hosts.hosts[name] for name in NAMES[:3]]
    cluster.hosts.split(*minority)
    until(lambda: cluster.agrees(NAMES[:3]) and cluster.agrees(NAMES[3:]), "two partitions")
    for host in minority:
        cluster.hosts.plug(host)
    until(cluster.agrees, "the partitions have merged")
