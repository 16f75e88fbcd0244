"""Nodes that decide with the real rules which of them runs the control plane.

The I/O of `Failover` is modeled. Each access to the storage is a separate step with a random delay,
so the accesses of different nodes interleave.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random

from reknit.events import JobSubmitted
from reknit.job.run import failover, terms
from reknit.job.run.failover import BrokerLease, BrokerRecord, BrokerWatch

RUN = "run"
_POLL = 0.2
_CHECK = 5.0


class Node:
    def __init__(self, job, name):
        self.job = job
        self.name = name
        self.power = "on"  # Or `killed`, which refuses connections, or `off`, which is silent.
        self.suspended_until = 0.0
        self.storage_fails_until = 0.0
        self.side = 0  # Nodes reach each other if they are on the same side of a partition.
        self.rejects = False  # Whether the partition refuses this node's connections.
        self.run = ""
        self.record = None
        self.is_host = False
        self.displacements = 0
        job.spawn(self, self._live())
        job.spawn(self, self._renew_term())

    @property
    def is_running(self):
        return self.power == "on" and self.suspended_until <= self.job.now

    def contact(self, record):
        host = self.job.nodes[record.node]
        if host.side != self.side:
            return "refused" if self.rejects else "silent"
        if host.power == "off" or (host.power == "on" and not host.is_running):
            return "silent"
        is_up = host.power == "on" and host.is_host and host.record == record
        return "serving" if is_up else "refused"

    @property
    def is_connected(self):
        return self.record is not None and self.contact(self.record) == "serving"

    def leave(self, finished_run=""):
        if self.is_host:
            lease = BrokerLease(renewals=-1, is_released=True, finished_run=finished_run)
            self.job.leases[self.record.number] = lease
        self.power = "killed"

    def _access_storage(self):
        yield self.job.rng.uniform(0, self.job.latency)
        while self.storage_fails_until > self.job.now:
            yield _POLL

    def _live(self):
        while self.power == "on":
            if not self.is_connected:
                yield from self._find_or_start()
                continue
            self.run = RUN
            yield from self._access_storage()
            latest = self.job.latest
            if self.is_connected and failover.is_displaced(
                self.record, latest, self.record.server_name
            ):
                self.displacements += 1
                self.record, self.is_host, self.run = None, False, ""
            due = self.job.now + _CHECK
            while self.is_connected and self.job.now < due:
                yield _POLL

    def _find_or_start(self):
        job, watch = self.job, BrokerWatch(self.run, self.job.spec)
        while not self.is_connected:
            if watch.is_census_due(job.now):
                yield from self._access_storage()
                watch.count_nodes(dict(job.term_leases), job.now)
            yield from self._access_storage()
            record = job.latest
            yield from self._access_storage()
            watch.observe(record, record and job.leases.get(record.number), job.now)
            verdict = watch.verdict(self.contact(record) if record else "silent")
            if verdict == "connect":
                self.record = record
            elif verdict == "ended":
                self.power = "killed"
            elif verdict == "claim":
                yield from self._claim(record.number + 1 if record else 1)
            yield _POLL

    def _claim(self, number):
        job = self.job
        yield from self._access_storage()
        if number == len(job.records) + 1:  # The storage creates each file only once.
            record = BrokerRecord(
                number=number, address="", server_name=f"broker-{number}", node=self.name
            )
            job.records.append(record)
            job.claimed_at.append(job.now)
            job.term_leases.clear()
            self.record = record
            job.spawn(self, self._renew_broker(record))
            yield job.rng.uniform(0.05, 3.0)  # The broker starts.
            self.is_host = True

    def _renew_broker(self, record):
        for count in itertools.count():
            due = self.job.now + failover.RENEW_SECONDS
            yield from self._access_storage()
            if self.record != record:
                return
            self.job.leases[record.number] = BrokerLease(renewals=count)
            yield max(0, due - self.job.now)

    def _renew_term(self):
        for count in itertools.count():
            yield from self._access_storage()
            if self.run and self.record == self.job.latest:
                state = "running" if self.is_connected else "disconnected"
                self.job.term_leases[self.name] = terms.LauncherLease(
                    node=self.name, renewals=count, state=state, broker=""
                )
            yield terms.RENEW_SECONDS


class Job:
    def __init__(self, seed, size, **settings):
        self.spec = JobSubmitted(RUN, "train.py", **settings)
        self.rng = random.Random(seed)
        self.latency = self.rng.choice([0.001, 0.05, 0.3])
        self.now = 1000.0
        self.nodes = {}
        self.records = []
        self.claimed_at = []
        self.leases = {}
        self.term_leases = {}
        self._queue = []
        self._order = itertools.count()
        for _ in range(size):
            self.add_node()
        self.advance(20)

    @property
    def latest(self):
        return self.records[-1] if self.records else None

    @property
    def alive(self):
        return [node for node in self.nodes.values() if node.power == "on"]

    @property
    def host(self):
        return self.nodes[self.latest.node]

    @property
    def followers(self):
        return [node for node in self.alive if node is not self.host]

    def add_node(self):
        name = f"n{len(self.nodes)}"
        self.nodes[name] = Node(self, name)
        return self.nodes[name]

    def spawn(self, node, steps, delay=0.0):
        heapq.heappush(self._queue, (self.now + delay, next(self._order), node, steps))

    def advance(self, seconds):
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            self.now, _, node, steps = heapq.heappop(self._queue)
            if node.is_running:
                delay = next(steps, math.inf)
            else:
                delay = node.suspended_until - self.now if node.power == "on" else math.inf
            if delay < math.inf:
                self.spawn(node, steps, delay)
        self.now = end

    def is_united(self):
        """Return whether all live nodes use the latest broker, and no other one runs."""
        hosts = [node for node in self.alive if node.is_host]
        return hosts == [self.host] and all(
            node.record == self.latest and node.is_connected for node in self.alive
        )
