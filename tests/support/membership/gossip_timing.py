"""Gossip parameters that keep tests with real sockets short."""

from reknit.network.gossip.config import Preset

FAST = Preset(ping_interval=0.25, silence_timeout=0.8, probe_interval=0.25, probe_timeout=0.1)
