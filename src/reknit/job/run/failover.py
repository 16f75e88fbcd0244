"""The rules by which one node at a time runs a job's control plane.

The node that creates the next `BrokerRecord` in the checkpoint directory starts the broker, and
renews a `BrokerLease` every `RENEW_SECONDS`. For example:

1. Node A claims record 1. Nodes B and C read its address there, and connect.
2. B is cut off from A. It sees that A still renews its lease, and waits.
3. A is lost. B and C see no further renewal, and both try to create record 2. C succeeds.
4. B connects to C, and the run continues there in its next term.
5. If A was only suspended, it finds record 2, and is *displaced*.

A broker that is alive is replaced only if a *census* finds more nodes without it than with it.

In restart mode, a takeover stops the ranks. Nodes that are too few to restart therefore wait for
an unresponsive host up to `--unresponsive-timeout`, so that the ranks outlast a short outage.

The records only select the broker. If two brokers run for a moment, the terms still protect the
checkpoints. See docs/design/membership.md.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import Literal

import msgspec

from reknit._utils.formats import FIRST_FORMAT
from reknit.events import JobSubmitted, WorldChanged

from . import terms
from .retries import as_resumable
from .terms import LauncherLease, Silence

RENEW_SECONDS = 1.0  # Google Cloud Storage permits one write per second to an object.
# The seconds without a renewal after which a broker counts as lost. A refused connection shows that
# the broker has exited, whereas a broker that does not reply may only be slow.
EXPIRY_IF_REFUSED = 2.0
EXPIRY_IF_SILENT = 10.0
CENSUS_SECONDS = 1.5 * terms.RENEW_SECONDS  # Each live launcher renews its lease within this time.

# The result of connecting to a broker's address. Another program at that port counts as a refusal.
Contact = Literal["serving", "refused", "silent"]
Verdict = Literal["connect", "claim", "wait", "ended"]


class BrokerRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Where a job's broker runs. It contains nothing with which a reader could log in."""

    number: int
    address: str  # `host:port`
    server_name: str  # The name with which the broker greets its clients. It is unique.
    node: str
    secret_tag: str = ""  # 16 bits of a hash, which are too few to confirm a guess of the secret.
    format: int = FIRST_FORMAT


class BrokerLease(msgspec.Struct, frozen=True, kw_only=True):
    """Evidence that the launcher of a record is alive, or that it has stopped its broker."""

    renewals: int
    is_released: bool = False
    finished_run: str = ""  # The run that had ended when the broker stopped.
    format: int = FIRST_FORMAT


class BrokerWatch:
    """What a node without a connection has observed of the latest record and its lease.

    Args:
        run: The run that the node belongs to, or an empty string if the node is new.
        spec: The job as this node has submitted it.
    """

    def __init__(self, run: str, spec: JobSubmitted) -> None:
        self.record: BrokerRecord | None = None
        self.lease: BrokerLease | None = None  # None if it is missing or is being written.
        self._run = run
        self._spec = spec
        self._silence = Silence(RENEW_SECONDS)
        self._first_read_at = 0.0  # The first reading of `record`.
        self._waited = 0.0
        self._census_due_at = 0.0
        self._counted: Mapping[str, LauncherLease | None] = {}
        self._disconnected_nodes = 1  # This node is one of them.
        self._majorities = 0  # Consecutive censuses in which the broker's side was the smaller one.
        self._is_deserted = False  # Whether the latest census has found no live node.

    def observe(self, record: BrokerRecord | None, lease: BrokerLease | None, now: float) -> None:
        """Apply one successful reading."""
        self._silence.observe(now, has_changed=(record, lease) != (self.record, self.lease))
        if record != self.record:
            self._first_read_at = now
            self._census_due_at = now + EXPIRY_IF_REFUSED
            self._counted = {}
            self._disconnected_nodes = 1
            self._majorities = 0
            self._is_deserted = False
        self._waited = now - self._first_read_at
        self.record, self.lease = record, lease

    def is_census_due(self, now: float, secret_tag: str = "") -> bool:
        """Return whether `count_nodes` needs another reading of all nodes' leases."""
        if self.record is None or now < self._census_due_at:
            return False
        is_host_alive = self._silence.seconds < EXPIRY_IF_REFUSED
        return (
            is_host_alive or self._min_wait_for_host() > 0 or self.record.secret_tag != secret_tag
        )

    def count_nodes(self, leases: Mapping[str, LauncherLease | None], now: float) -> None:
        """Apply a reading of the leases of the latest term. Only renewed ones count."""
        states = Counter(
            lease.state
            for name, lease in leases.items()
            if lease and self._counted.get(name, lease) != lease
        )
        excluded = states["disconnected"]
        if not self._run:  # A new node has no lease.
            excluded += 1
        self._disconnected_nodes = max(excluded, 1)
        # The broker's own node counts, even if it is leaving or has not entered the run yet.
        is_majority = excluded > max(states["running"], 1)
        self._majorities = self._majorities + 1 if is_majority else 0
        self._is_deserted = not states and leases.keys() <= self._counted.keys()
        self._counted = leases
        self._census_due_at = now + CENSUS_SECONDS

    def verdict(self, contact: Contact, secret_tag: str = "") -> Verdict:
        """Decide what the node does, given its latest attempt to reach the broker."""
        verdict = self._verdict(contact)
        if verdict != "claim" or self.record is None or self.record.secret_tag == secret_tag:
            return verdict
        # The surviving nodes could not log in to a broker with a different secret. Their next
        # broker rejects this node instead.
        has_finished = self.lease and self.lease.finished_run
        return "claim" if has_finished or self._is_deserted else "wait"

    def _verdict(self, contact: Contact) -> Verdict:
        if self.record is None:
            # A node in a run has seen a record, so the directory is unmounted or was deleted.
            return "wait" if self._run else "claim"
        if self.lease and self.lease.is_released:
            # A node that has missed the end of its run must not revive that run.
            return "ended" if self._run and self._run == self.lease.finished_run else "claim"
        if contact == "serving":
            return "connect"
        if contact == "refused" and self._silence.seconds >= EXPIRY_IF_REFUSED:
            return "claim"
        # The second census keeps a short outage of the network from costing the job a node.
        is_lost = self._silence.seconds >= EXPIRY_IF_SILENT or self._majorities >= 2
        return "claim" if is_lost and self._waited >= self._min_wait_for_host() else "wait"

    def _min_wait_for_host(self) -> float:
        """Return the seconds to wait for a host without which the ranks could not restart."""
        spec = self._spec
        if not self._run or spec.mode != "restart" or self._disconnected_nodes >= spec.min_nodes:
            return 0.0
        # The takeover must precede the end of the join timeout, at which the launcher gives up.
        # That timeout can become shorter once the script is known to resume.
        join_timeout = as_resumable(spec).join_timeout or math.inf
        return min(spec.unresponsive_timeout, join_timeout / 2)

    def may_keep_event_log(self, server_name: str) -> bool:
        """Return whether a claimant may reuse the log of the broker with this name on its disk.

        Any other log is outdated, and its membership service would refuse the surviving nodes.
        """
        if self.record is None or self.record.server_name == server_name:
            return True
        return not self._run and bool(self.lease and self.lease.finished_run)


def is_displaced(own: BrokerRecord, latest: BrokerRecord | None, connected_to: str) -> bool:
    """Return whether the job has moved, although this node still uses the broker `connected_to`.

    Its workers may have trained on with that broker, so they cannot simply reconnect.
    """
    # On a mounted bucket, which has no atomic creation, two nodes can claim the same number.
    if latest is None or latest == own or latest.number < own.number:
        return False
    return connected_to == own.server_name


def trains_without_host(spec: JobSubmitted, world: WorldChanged | None, host: str) -> bool:
    """Return whether a membership keeps training when the node with the broker is lost."""
    if world is None or any(member.node == host for member in world.members):
        return False
    # A takeover restarts the ranks of a script that can resume.
    return world.status == "running" and (world.mode == "ring" or not spec.known_to_resume)
