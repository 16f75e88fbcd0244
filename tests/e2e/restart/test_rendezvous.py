"""Multi-node torchrun commands in which only the word ``torchrun`` is replaced."""

from __future__ import annotations

import contextlib
import signal
import socket
from collections.abc import Iterator

import psutil
import pytest

from harness.hosts import Host, Hosts, NoHosts
from harness.processes import AGENT_PROCESS
from harness.sandbox import WITH_TORCH, WITHOUT_TORCH, Command, Sandbox
from harness.waiting import until

DDP = """
import os, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
model(torch.tensor([1.0 + dist.get_rank()])).backward()
leaked = any(os.environ["CANARY"][::-1] in value for value in os.environ.values())
print(dist.get_rank(), dist.get_world_size(), model.module.weight.grad.item(), leaked)
dist.barrier()
dist.destroy_process_group()
"""
GATED = """
import os, sys, time
os.write(1, f"rank {os.environ['RANK']} of {os.environ['WORLD_SIZE']} {sys.argv[1]}\\n".encode())
while not os.path.exists(sys.argv[1]):
    time.sleep(0.02)
"""
SECRET = "correct horse battery staple"


@pytest.fixture
def hosts() -> Iterator[list[Host]]:
    try:
        with Hosts() as network:
            yield [network.add("a"), network.add("b")]
    except NoHosts as error:
        pytest.skip(str(error))


@pytest.fixture
def port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def on_host(sandbox: Sandbox, host: Host, flags: str, secret: str = SECRET) -> Command:
    env = {
        "REKNIT_HOME": f"{sandbox.home}-{host.name}",
        "GLOO_SOCKET_IFNAME": "eth0",
        "CANARY": SECRET[::-1],
    }
    return sandbox.start(
        "run",
        *flags.split(),
        "train.py",
        env=sandbox.env | env | {"REKNIT_SECRET": secret},
        wrap=host.wrap,
    )


def on_loopback(sandbox: Sandbox, port: int, gate: str, *flags: str, home: str = "") -> Command:
    if not (sandbox.directory / "gated.py").exists():
        sandbox.script("gated.py", GATED)
    env = sandbox.env | WITHOUT_TORCH | {"REKNIT_HOME": f"{sandbox.home}{home}"}
    rendezvous = ("--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=localhost:{port}")
    return sandbox.start("run", *rendezvous, *flags, "gated.py", gate, env=env)


def outputs(*nodes: Command) -> list[list[str]]:
    assert [node.wait() for node in nodes] == [0] * len(nodes), "\n\n".join(
        node.shown for node in nodes
    )
    return [sorted(node.out) for node in nodes]


def test_rdzv_endpoint_runs_ddp_on_two_hosts(sandbox: Sandbox, hosts: list[Host]) -> None:
    """The node that does not host the broker starts first."""
    sandbox.env |= WITH_TORCH
    sandbox.script("train.py", DDP)
    flags = f"--nnodes 2 --rdzv-backend c10d --rdzv-endpoint {hosts[0].address}"
    second = on_host(sandbox, hosts[1], flags)
    second.until(f"{hosts[0].address}:29400")
    assert sorted(outputs(on_host(sandbox, hosts[0], flags), second)) == [
        ["0 2 1.5 False"],
        ["1 2 1.5 False"],
    ]
    sandbox.assert_no_processes()


def test_rdzv_endpoint_is_rejected_without_secret(sandbox: Sandbox, hosts: list[Host]) -> None:
    sandbox.script("train.py", "")
    for host in hosts:
        node = on_host(
            sandbox,
            host,
            f"--nnodes 2 --rdzv-backend c10d --rdzv-endpoint {hosts[0].address}",
            secret="",
        )
        assert node.wait() == 2
        assert "REKNIT_SECRET" in node.shown


def test_static_rendezvous_allows_different_arguments_and_sizes(
    sandbox: Sandbox, port: int
) -> None:
    """Node 0 has no --node-rank, as torchrun allows, and the nodes have different state
    directories.
    """
    sandbox.open("x")
    sandbox.open("y")
    second = on_loopback(
        sandbox,
        port,
        "y",
        "--rdzv-backend=static",
        "--node-rank=1",
        "--nproc-per-node=2",
        home="-0",
    )
    first = on_loopback(sandbox, port, "x", "--rdzv-backend=static", home="-1")
    assert outputs(first, second) == [["rank 0 of 3 x"], ["rank 1 of 3 y", "rank 2 of 3 y"]]


@pytest.mark.parametrize(
    ("homes", "number", "later_runs"),
    [(("", ""), signal.SIGTERM, 2), (("-a", "-b"), signal.SIGKILL, 1)],
    ids=["stopped-shared-home", "killed-separate-homes"],
)
def test_command_starts_new_run_after_interruption_and_completion(
    sandbox: Sandbox, port: int, homes: tuple[str, str], number: int, later_runs: int
) -> None:
    nodes = [on_loopback(sandbox, port, "never", home=home) for home in homes]
    for node in nodes:
        node.until("of 2 never")
    for node in nodes:
        node.signal(number)
    for node in nodes:
        node.wait()
    sandbox.open("open")
    for _ in range(later_runs):
        nodes = [on_loopback(sandbox, port, "open", home=home) for home in homes]
        assert sorted(outputs(*nodes)) == [["rank 0 of 2 open"], ["rank 1 of 2 open"]]


def test_returning_host_joins_the_run_in_which_another_node_waits(
    sandbox: Sandbox, port: int
) -> None:
    sandbox.env["PET_MAX_RESTARTS"] = "100"
    host = on_loopback(sandbox, port, "gate", "--rdzv-conf=is_host=1", home="-a")
    other = on_loopback(sandbox, port, "gate", "--rdzv-conf=is_host=0", home="-b")
    host.until("of 2 gate")
    other.until("of 2 gate")
    host.signal(signal.SIGTERM)
    assert host.wait() == 128 + signal.SIGTERM
    host = on_loopback(sandbox, port, "gate", "--rdzv-conf=is_host=1", home="-a")
    host.until("of 2 gate")
    sandbox.open("gate")
    assert list(map(len, outputs(host, other))) == [1, 2]


def test_node_gives_up_when_broker_is_absent_for_join_timeout(sandbox: Sandbox, port: int) -> None:
    node = on_loopback(sandbox, port, "gate", "--rdzv-conf=is_host=0,join_timeout=0.1")
    assert node.wait() == 69
    assert f":{port}" in node.shown


def test_node_fails_when_host_does_not_return(sandbox: Sandbox, port: int) -> None:
    host = on_loopback(sandbox, port, "gate", "--rdzv-conf=is_host=1", "--node=host")
    until(lambda: sandbox.pids("/host-0"), "the host's idle process", every=0.2)
    other = on_loopback(sandbox, port, "gate", "--rdzv-conf=is_host=0,join_timeout=2", home="-b")
    other.until("of 2 gate")
    host.signal(signal.SIGKILL)
    assert other.wait() == 69, other.shown
    assert f":{port}" in "\n".join(other.err[-5:]), other.shown


def test_node_whose_agent_keeps_dying_reports_the_cause_while_the_job_continues(
    sandbox: Sandbox, port: int
) -> None:
    sandbox.env["PET_MAX_RESTARTS"] = "100"
    on_loopback(sandbox, port, "gate", "--rdzv-conf=is_host=1", "--node=host")
    other = on_loopback(sandbox, port, "gate", "--rdzv-conf=is_host=0", "--node=other", home="-b")
    other.until("of 2 gate")

    def kill_agent() -> bool:
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.NoSuchProcess):
                if process.ppid() == other.process.pid and AGENT_PROCESS in process.cmdline():
                    process.kill()
        return other.process.poll() is not None

    until(kill_agent, "the launcher's exit", every=0.1)
    assert other.wait() == 1, other.shown
    assert any("agent" in line and "may continue on host" in line for line in other.err), (
        other.shown
    )


def test_jobs_with_the_same_rdzv_id_and_state_directory_are_independent(
    sandbox: Sandbox, port: int
) -> None:
    def start_job(port: int) -> list[Command]:
        return [
            on_loopback(sandbox, port, "gate", "--rdzv-id=j", f"--rdzv-conf=is_host={value}")
            for value in (1, 0)
        ]

    with socket.create_server(("127.0.0.1", port)), socket.create_server(("127.0.0.1", 0)) as probe:
        other_port = probe.getsockname()[1]
    nodes = start_job(port) + start_job(other_port)
    for node in nodes:
        node.until("of 2 gate")
    sandbox.open("gate")
    assert sorted(outputs(*nodes)) == [["rank 0 of 2 gate"]] * 2 + [["rank 1 of 2 gate"]] * 2


def test_occupied_port_is_reported(sandbox: Sandbox, port: int) -> None:
    with socket.create_server(("127.0.0.1", port)):
        node = on_loopback(sandbox, port, "gate")
        assert node.wait() == 2
    assert "--rdzv-endpoint" in node.shown
