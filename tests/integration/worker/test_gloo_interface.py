"""The choice of gloo's interface, as native code sees it."""

from __future__ import annotations

import sys

import pytest

from harness.hosts import Hosts, NoHosts

PROGRAM = """
import os, sys
from reknit.worker.process.gloo_interface import gloo_interface

try:
    with gloo_interface(sys.argv[1]):
        os.system("echo ${GLOO_SOCKET_IFNAME-unset}")
        raise RuntimeError
except RuntimeError:
    os.system("echo ${GLOO_SOCKET_IFNAME-unset}")
"""


@pytest.mark.parametrize(
    ("device", "setting", "inside", "afterward"),
    [
        ("eth0", "--unset=GLOO_SOCKET_IFNAME", "eth0", "unset"),
        ("eth0", "GLOO_SOCKET_IFNAME=ib0", "ib0", "ib0"),
        ("lo", "--unset=GLOO_SOCKET_IFNAME", "unset", "unset"),
    ],
)
def test_interface_applies_only_inside_block_and_yields_to_user(
    device: str, setting: str, inside: str, afterward: str
) -> None:
    try:
        with Hosts() as network:
            host = network.add()
            network.at(host, "ip", "addr", "add", "10.1.1.1/32", "dev", device)
            output = network.at(host, "env", setting, sys.executable, "-c", PROGRAM, "10.1.1.1")
    except NoHosts as error:
        pytest.skip(str(error))
    assert output.split() == [inside, afterward]


LISTENER = """
import socket, psutil, torch.distributed as dist
from reknit.worker.process.gloo_interface import gloo_interface

socket.sethostname("10.1.1.1")  # This name resolves without an entry in /etc/hosts.
with gloo_interface("10.1.1.1"):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
print(*{connection.laddr.ip for connection in psutil.Process().net_connections()})
"""


@pytest.mark.slow
def test_gloo_keeps_second_address_of_interface_if_hostname_resolves_to_it() -> None:
    command = ("unshare", "--uts", "env", "--unset=GLOO_SOCKET_IFNAME", sys.executable)
    try:
        with Hosts() as network:
            host = network.add()
            network.at(host, "ip", "addr", "add", "10.1.1.1/32", "dev", "eth0")
            output = network.at(host, *command, "-c", LISTENER)
    except NoHosts as error:
        pytest.skip(str(error))
    assert output.split() == ["10.1.1.1"]
