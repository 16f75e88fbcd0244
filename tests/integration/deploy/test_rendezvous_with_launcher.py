"""What a node learns from a real launcher that hosts the rendezvous."""

from __future__ import annotations

import asyncio
import contextlib
import signal

import pytest

from harness.clusters import free_ports
from harness.sandbox import WITHOUT_TORCH, Sandbox
from reknit.config.home import Home
from reknit.config.torchrun_flags import Rendezvous
from reknit.deploy.rendezvous import _wait_for_broker, locate

pytestmark = pytest.mark.slow


def test_other_nodes_learn_the_name_and_whether_to_resume_from_the_host(sandbox: Sandbox) -> None:
    [port] = free_ports(1)
    flags = "--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=localhost:{port}"
    sandbox.start(
        "run", *flags, "--job=named", str(sandbox.script("empty.py", "")), variables=WITHOUT_TORCH
    )
    at = Rendezvous("localhost", port, is_host=False, timeout=120)
    handler = signal.getsignal(signal.SIGTERM)
    try:
        role = locate(
            at,
            job_id="",
            choose_name=pytest.fail,
            secret="correct horse battery staple",
            home=Home(sandbox.home),
            local_address="",
        )
    finally:
        signal.signal(signal.SIGTERM, handler)
    assert (role.job, role.resumes) == ("named", True)


async def test_node_joins_through_a_forwarded_port_with_another_number(sandbox: Sandbox) -> None:
    port, forwarded = free_ports(2)
    flags = "--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}"
    sandbox.start(
        "run", *flags, "--job=named", str(sandbox.script("empty.py", "")), variables=WITHOUT_TORCH
    )
    direct = Rendezvous("127.0.0.1", port, timeout=120)
    _, greeting = await _wait_for_broker(direct, "", None, is_quiet=True)

    async def forward(_reader: asyncio.StreamReader, node: asyncio.StreamWriter) -> None:
        reader, broker = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(node), contextlib.closing(broker):
            node.write(await reader.readline())

    async with await asyncio.start_server(forward, "127.0.0.2", forwarded):
        # The node treats this spelling of 127.0.0.2 as the name of another machine.
        gateway = Rendezvous("0x7f000002", forwarded, timeout=5)
        assert await _wait_for_broker(gateway, "", None, is_quiet=True) == (gateway, greeting)
