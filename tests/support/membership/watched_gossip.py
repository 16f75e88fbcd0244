"""A gossip node whose events also include the changes of its view."""

from __future__ import annotations

from typing import Any, NamedTuple

from reknit.network.gossip.config import LocalNode
from reknit.network.gossip.dissemination import GossipEvent
from reknit.network.gossip.members import MemberState, MemberUpdate
from reknit.network.gossip.protocol import Gossip


class ViewChange(NamedTuple):
    """Another node has `joined`, is `gone`, is `suspected`, or has `refuted` a suspicion."""

    what: str
    name: str


WatchedEvent = GossipEvent | ViewChange


class WatchedGossip(Gossip):
    """Adds a `ViewChange` to the events for each stored update that changes a peer's state."""

    def __init__(self, me: LocalNode, **options: Any) -> None:
        super().__init__(me, **options)
        self._changes: list[ViewChange] = []
        put = self.view.put

        def put_and_record(update: MemberUpdate, now: float) -> bool:
            before = self.view.get(update.name)
            is_stored = put(update, now)
            if is_stored and update.name != me.name and (what := _describe(before, update)):
                self._changes.append(ViewChange(what, update.name))
            return is_stored

        self.view.put = put_and_record

    def take_events(self) -> list[WatchedEvent]:
        changes, self._changes = self._changes, []
        return [*changes, *super().take_events()]


def _describe(before: MemberUpdate | None, update: MemberUpdate) -> str:
    if before is None or not before.present:
        return "joined" if update.present else ""
    if not update.present:
        return "gone"
    if update.state == MemberState.SUSPECT:
        return "suspected"
    return "refuted" if before.state == MemberState.SUSPECT else ""
