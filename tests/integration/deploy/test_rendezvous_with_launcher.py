"""What a node learns from a real launcher that hosts the rendezvous."""

from __future__ import annotations

import signal

import pytest

from harness.clusters import free_ports
from harness.sandbox import WITHOUT_TORCH, Sandbox
from reknit.config.home import Home
from reknit.config.torchrun_flags import Rendezvous
from reknit.deploy.rendezvous import locate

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
            secret="s",
            home=Home(sandbox.home),
            local_address="",
        )
    finally:
        signal.signal(signal.SIGTERM, handler)
    assert (role.job, role.resumes) == ("named", True)
