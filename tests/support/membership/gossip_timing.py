"""Gossip parameters that keep tests with real sockets short."""

from reknit.network.gossip.config import Preset

FAST = Preset(name="fast", interval=0.25, silence=0.8, probe=0.25, timeout=0.1)
