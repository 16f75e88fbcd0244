"""Nodes that their neighbours cannot reach, and nodes that reach nobody, although we hear them.

Nobody is evicted for it: what carries their heartbeats works. The gossip between them does not, and so one kind of
evidence is missing for the day when something does fail.
"""

from __future__ import annotations

from collections.abc import Iterable

from reknit.gossip.config import TRAIN
from reknit.gossip.observers import count, observers
from reknit.services.monitor.alerts.finding import Finding
from reknit.services.monitor.view import View

from .rule import Rule

FRESH = 3.0
HOLD = 5.0
_HINT = "is UDP between the nodes let through? Gossip listens on a free port of each node's address"


def unreachable(view: View, now: float) -> Iterable[Finding]:
    """Find nodes that send heartbeats but cannot exchange gossip with their neighbors."""
    heard = {
        name: node.pulse
        for name, node in view.status.nodes.items()
        if node.up and node.pulse is not None and node.heard is not None and now - node.heard <= FRESH
    }
    reasons = {
        name: f"{name} cannot reach most of the nodes that it probes, although its heartbeats arrive"
        for name, pulse in heard.items()
        if pulse.sick
    }
    if reports := {name: pulse.silent for name, pulse in heard.items() if pulse.silent}:
        for name, by in count(reports, observers(heard, TRAIN), TRAIN).out.items():
            if name in heard:
                reasons[name] = f"{', '.join(by)} cannot reach {name}; it is not evicted, because its heartbeats arrive"
    return [Finding("node-unreachable", name, "warning", reason, _HINT, HOLD) for name, reason in reasons.items()]


RULES = (Rule(("node-unreachable",), unreachable, ends=True, hears=0.0),)
