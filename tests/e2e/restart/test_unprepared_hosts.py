"""Jobs on two hosts that have only what a user of torchrun and NCCL has.

The commands inherit nothing from the harness: no state directory, preloaded modules, PYTHONPATH,
thread settings, node names, addresses or interfaces. Each host has its own name, /etc/hosts and
home directory.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from harness.hosts import NETWORK, Hosts, NoHosts
from harness.sandbox import Command, Sandbox

SCRIPT = """
import os, subprocess, sys, torch, torch.distributed as dist, reknit

# This group stands for NCCL, which finds the interface without a setting.
os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
dist.init_process_group("gloo")
del os.environ["GLOO_SOCKET_IFNAME"]

torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
state = reknit.State(model=model, optimizer=optimizer, snapshot_every=1)
for step in state.loop(range(5)):
    if step == 4 and "crash" in sys.argv:
        raise ValueError("crash")
    model(torch.ones(4) + dist.get_rank()).square().backward()
    optimizer.step()
    optimizer.zero_grad()
print("result", model.module.weight.tolist(), subprocess.getoutput("printenv GLOO_SOCKET_IFNAME"))
dist.barrier()
dist.destroy_process_group()
"""

# Shell commands that configure host $N. It starts with Debian's /etc/hosts, in which its own name
# is 127.0.1.1.
SECOND_INTERFACE = """
ip link add wan type veth peer name gateway
ip addr add 192.168.$N.2/24 dev wan
ip link set wan up
ip link set gateway up
ip route add default dev wan
"""
UNRESOLVABLE_HOSTNAME = "hostname unknown$N"
IPV6_ONLY = """
ip -4 addr flush dev eth0
ip addr add fd00::$N/64 dev eth0 nodad
printf "::1 localhost\\n127.0.1.1 node$N\\nfd00::$PEER node$PEER\\n" > /etc/hosts
"""
PROXY = "for name in http_proxy https_proxy all_proxy; do export $name=http://127.0.0.1:9; done"
FIRST_ADDRESS = f"{NETWORK}.1"


def start(
    sandbox: Sandbox,
    launcher: str,
    *,
    setup: str = "",
    master: str = FIRST_ADDRESS,
    script: str = "train.py",
) -> list[Command]:
    """Run a launcher on two new hosts."""
    sandbox.script("train.py", SCRIPT)
    try:
        network = sandbox.cleanup.enter_context(Hosts())
    except NoHosts as error:
        pytest.skip(str(error))
    nodes = []
    for number, host in enumerate([network.add(), network.add()], start=1):
        home = sandbox.directory / host.name
        home.mkdir()
        boot = f"""
            N={number} PEER={3 - number}
            hostname node$N
            printf "127.0.0.1 localhost\\n127.0.1.1 node$N\\n{NETWORK}.$PEER node$PEER\\n" > ~/hosts
            mount --bind ~/hosts /etc/hosts
            mount --bind /dev/null /etc/resolv.conf  # The machine's name server is out of reach.
            {setup}
            exec {launcher} --nnodes 2 --node-rank {number - 1} --master-addr {master} {script}
        """
        env = {
            "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(home),
            "REKNIT_SECRET": "correct horse battery staple",
        }
        command = [*host.wrap, "unshare", "--uts", "--mount", "sh", "-ec", boot]
        nodes.append(sandbox.spawn(command, env=env, tag=host.name))
    return nodes


def results(nodes: list[Command]) -> list[str]:
    for node in nodes:
        assert node.wait() == 0, node.shown
    lines = [line for node in nodes for line in node.out if "result" in line]
    assert len(lines) == len(nodes)
    return lines


@pytest.mark.parametrize(
    ("setup", "master"),
    [
        pytest.param("", "node1", id="debian"),
        pytest.param(SECOND_INTERFACE, FIRST_ADDRESS, id="two-interfaces"),
        pytest.param(UNRESOLVABLE_HOSTNAME, FIRST_ADDRESS, id="unresolvable-hostname"),
        pytest.param(IPV6_ONLY, "node1", id="ipv6-only"),
        pytest.param(PROXY, FIRST_ADDRESS, id="proxy"),
    ],
)
def test_state_trains_where_torchrun_trains(sandbox: Sandbox, setup: str, master: str) -> None:
    expected = results(start(sandbox, "torchrun", setup=setup, master=master))
    assert results(start(sandbox, "reknit run", setup=setup, master=master)) == expected


def test_local_addr_accepts_hostname_that_resolves_to_loopback(sandbox: Sandbox) -> None:
    expected = results(start(sandbox, "torchrun --local-addr node$N"))
    assert results(start(sandbox, "reknit run --local-addr node$N")) == expected


def test_node_names_local_addr_when_default_route_is_on_another_network(sandbox: Sandbox) -> None:
    """The first node cannot tell which of its addresses the other node has for its name."""
    _, second = start(sandbox, "reknit run", setup=SECOND_INTERFACE, master="node1")
    second.until("192.168.1.2, which this node cannot reach; set --local-addr")
    sandbox.clean()
    launcher = f"reknit run --job corrected --local-addr {NETWORK}.$N"
    results(start(sandbox, launcher, setup=SECOND_INTERFACE, master="node1"))


def test_savers_write_checkpoint_after_crash(sandbox: Sandbox) -> None:
    launcher = "reknit run --max-restarts 0 --checkpoint-dir checkpoints"
    nodes = start(sandbox, launcher, script="train.py crash")
    assert [node.wait() for node in nodes] == [1, 1]
    assert "saved the snapshot of step" in nodes[0].shown + nodes[1].shown
