"""A standalone gossip node: `python -m support.membership.gossip_node NAME HOST [SEED…]`.

The process prints its address and its view as a JSON line whenever they change, and at least once
per ping round. It exits when stdin is closed.
"""

from __future__ import annotations

import asyncio
import json
import sys

from reknit.config.hosts import split
from reknit.worker.agent.gossip_transport import GossipTransport
from support.membership.gossip_timing import FAST


async def main(name: str, host: str, seeds: list[str]) -> None:
    """Run the gossip protocol until stdin is closed."""
    node = GossipTransport(name, FAST, secret="s", changed=lambda _: None)
    error = await node.open(host)
    if error:
        sys.exit(error)
    node.start(1)
    node.meet([split(seed) for seed in seeds])
    stdin_closed = asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), stdin_closed.set)
    last_line = ""
    while not stdin_closed.is_set():
        assert node.core is not None
        report = node.report()
        line = json.dumps(
            {
                "name": name,
                "address": node.address,
                "silent": report["silent"],
                "isolated": report["isolated"],
                "rounds": node.core.rounds,
                "alive": sorted(node.core.view.names),
            }
        )
        if line != last_line:
            last_line = line
            print(line, flush=True)
        await asyncio.sleep(0.02)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], sys.argv[3:]))
