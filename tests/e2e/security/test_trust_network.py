"""A secured cluster uses torch's own connections between hosts only with --trust-network."""

from __future__ import annotations

from support.launchers import WITHOUT_TORCH, Place


def test_torch_connections_need_trust_network(place: Place) -> None:
    place.env |= WITHOUT_TORCH
    place.script("s.py", "")
    place.call("secure", "init")
    several_nodes = ("--nnodes", "1:2", "--last-call", "0", "--no-python", "true")
    for flags in (several_nodes, ("--no-encrypt-links", *several_nodes), ("--transport", "nccl", "s.py")):
        assert "add --trust-network" in place.call("run", *flags, code=2).shown
    assert "--nats KEY_FILE" in place.call("run", "--nnodes", "2", "--rdzv-endpoint", "localhost", "s.py", code=2).shown
    place.call("run", "--trust-network", *several_nodes)
    place.call("run", "--no-python", "true")
