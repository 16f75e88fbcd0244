"""Applies the gossip updates that a node receives, and reports the events to its agent.

An update that is newer than the stored entry is applied and forwarded. If an update marks the local
node as suspected of failure, the node announces that it is alive. A suspected node that does not do
so before a timeout is declared dead.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Literal

import msgspec

from .lifeguard import Suspicion, suspect
from .members import MemberState, MemberUpdate, with_state
from .outbox import PacketOutbox

_DESCRIPTIONS = {
    "gone": "is no longer a member",
    "joined": "joined",
    "refuted": "refuted a suspicion",
}


@dataclasses.dataclass(frozen=True, slots=True)
class GossipEvent:
    """A notification from the gossip protocol to the node's agent.

    * `joined`, `gone`: A member joined, or died or left.
    * `suspected`, `refuted`: A member became a suspect, or refuted the suspicion.
    * `report`: The local reachability report changed and should be published immediately.
    * `superseded`: A newer process uses this node's name.
    """

    what: Literal["joined", "gone", "suspected", "refuted", "report", "superseded"]
    name: str = ""
    detail: str = ""

    @property
    def message(self) -> str:
        """The log message for this event, which is empty if the event is not logged."""
        if self.what not in _DESCRIPTIONS:
            return ""
        message = f"{self.name} {_DESCRIPTIONS[self.what]}"
        if self.detail:
            message += f" ({self.detail})"
        return message


class UpdateHandler:
    """Applies and forwards membership updates, and times out suspected nodes.

    An update is ordered by its *epoch*, which identifies a node's process, then by its
    *incarnation*, and then by its state. For example, if node B misses a ping, node A spreads
    "B is suspect, incarnation 0". B refutes this with "B is alive, incarnation 1".

    Args:
        outbox: Provides the member list, and queues the outgoing packets.
        now: The current monotonic time.
        is_synced: Whether the member list is already complete. See `mark_synced`.
        on_event: Receives the notifications for the agent.
        schedule: Receives each time at which the caller must run `time_out` and `gossip_round`.
            The handler has no timer.
        degrade: Called when the local node refutes its own failure, which suggests that it is slow.
    """

    def __init__(
        self,
        outbox: PacketOutbox,
        now: float,
        *,
        is_synced: bool,
        on_event: Callable[[GossipEvent], None],
        schedule: Callable[[float], None],
        degrade: Callable[[], None],
    ) -> None:
        me = outbox.me
        host, port = me.address
        self.own_update = MemberUpdate(
            me.name,
            me.epoch,
            incarnation=0,
            state=MemberState.ALIVE,
            host=host,
            port=port,
            by=me.name,
        )
        self.is_synced = is_synced
        self.last_update_at = now  # Time of the latest new update.
        self._me = me.name
        self._outbox = outbox
        self._view = outbox.view
        self._broadcasts = outbox.broadcasts
        self._preset = outbox.preset
        self._on_event = on_event
        self._schedule = schedule
        self._degrade_health = degrade
        self._suspicions: dict[str, Suspicion] = {}
        self._next_gossip = now
        if self._view.put(self.own_update, now):
            self._broadcasts.enqueue(self.own_update)

    def mark_synced(self) -> None:
        """End the initial sync, during which the updates about other members are not forwarded."""
        self.is_synced = True

    def apply(self, update: MemberUpdate, now: float) -> None:
        """Apply a membership update, and queue it for broadcast if it is new."""
        if update.name == self._me:
            self._handle_own_update(update, now)
            return

        before = self._view.get(update.name)
        is_suspect = update.state == MemberState.SUSPECT
        if is_suspect and before is not None and update.precedence == before.precedence:
            # The suspicion is already known, but a further node may be confirming it.
            suspicion = self._suspicions.get(update.name)
            if suspicion is not None and suspicion.confirm(update.by):
                self._broadcast(update, now)
                self._schedule(suspicion.deadline)
            return

        if update.present:
            self._retire_previous_owner(update, now)
        if not self._view.put(update, now):
            return

        self._suspicions.pop(update.name, None)
        if is_suspect:
            suspicion = suspect(self._preset, self._view.size, update.by, now)
            self._suspicions[update.name] = suspicion
            self._schedule(suspicion.deadline)
        self._emit_event(before, update)
        self._broadcast(update, now)

    def suspect_member(self, target: MemberUpdate, now: float) -> None:
        """Suspect a node that did not reply to a ping, unless it has since restarted or died."""
        member = self._view.get(target.name)
        if member is not None and member.present and member.epoch == target.epoch:
            self.apply(with_state(member, MemberState.SUSPECT, self._me), now)

    def time_out(self, now: float) -> None:
        """Mark suspected nodes as dead if they have not proved to be alive before their timeout."""
        expired = [name for name, timer in self._suspicions.items() if now >= timer.deadline]
        for name in expired:
            if (member := self._view.get(name)) is not None:
                self.apply(with_state(member, MemberState.DEAD, self._me), now)

    def leave(self, now: float) -> None:
        """Mark the local node as having left the gossip cluster."""
        self.own_update = with_state(self.own_update, MemberState.LEFT, self._me)
        self._view.put(self.own_update, now)

    def gossip_round(self, now: float) -> None:
        """Send the queued updates to a few random nodes, if the gossip interval has elapsed."""
        if len(self._broadcasts) and now >= self._next_gossip:
            self._next_gossip = now + self._preset.gossip_interval
            for name in self._outbox.random_members(self._preset.fanout):
                self._outbox.send_to_member(name, ())

    def extend(self, seconds: float) -> None:
        """Give suspected nodes more time to respond, after the local process was suspended."""
        for suspicion in self._suspicions.values():
            suspicion.extend(seconds)

    def due(self) -> list[float]:
        """Return the times at which suspicions expire and queued updates are next sent."""
        times = [suspicion.deadline for suspicion in self._suspicions.values()]
        if len(self._broadcasts):
            times.append(self._next_gossip)
        return times

    def _retire_previous_owner(self, update: MemberUpdate, now: float) -> None:
        """Mark a node as dead if `update` shows that a newer process listens at its address."""
        owner = self._view.named_at(update.address)
        if owner is None or owner in (update.name, self._me):
            return
        member = self._view.get(owner)
        if member is not None and member.epoch < update.epoch:
            self.apply(with_state(member, MemberState.DEAD, self._me), now)

    def _handle_own_update(self, update: MemberUpdate, now: float) -> None:
        """Respond to a peer's update about the local node's name.

        A later epoch at another address means that a new process has superseded this one. An
        earlier epoch is outdated, so this node announces itself again. Within the current epoch,
        the node refutes a reported failure by raising its incarnation.

        A later epoch at this node's address belongs to a predecessor, so the node raises its epoch.
        """
        own = self.own_update
        if update.epoch > own.epoch and update.address == own.address:
            # Only one process can listen at an address, so the other one has exited.
            self._outbox.advance_epoch(update.epoch + 1)
            self.own_update = msgspec.structs.replace(
                own, epoch=self._outbox.me.epoch, incarnation=0
            )
            self._view.put(self.own_update, now)
            self._broadcast(self.own_update, now)
        elif update.epoch > own.epoch:
            self._on_event(GossipEvent("superseded", update.name, f"{update.host}:{update.port}"))
        elif update.epoch < own.epoch:
            self._broadcast(own, now)
        elif update.precedence > own.precedence:
            self._degrade_health()
            self.own_update = msgspec.structs.replace(own, incarnation=update.incarnation + 1)
            self._view.put(self.own_update, now)
            self._broadcast(self.own_update, now)

    def _emit_event(self, before: MemberUpdate | None, update: MemberUpdate) -> None:
        was_present = before is not None and before.present
        if update.present and not was_present:
            self._on_event(GossipEvent("joined", update.name))
        elif was_present and not update.present:
            reason = "left" if update.state == MemberState.LEFT else f"declared dead by {update.by}"
            self._on_event(GossipEvent("gone", update.name, reason))
        elif update.state == MemberState.SUSPECT:
            self._on_event(GossipEvent("suspected", update.name, update.by))
        elif before is not None and before.state == MemberState.SUSPECT:
            self._on_event(GossipEvent("refuted", update.name))

    def _broadcast(self, update: MemberUpdate, now: float) -> None:
        """Queue an update for gossip, unless it is about a peer and precedes the initial sync."""
        self.last_update_at = now
        if self.is_synced or update.name == self._me:
            if not len(self._broadcasts):
                self._next_gossip = max(self._next_gossip, now)
            self._broadcasts.enqueue(update)
            self._schedule(self._next_gossip)
