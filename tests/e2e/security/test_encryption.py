"""What an observer of the network between two hosts can read, with only a shared secret."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.hosts import Host, Hosts, NoHosts
from harness.sandbox import WITH_TORCH, WITHOUT_TORCH, Command, Sandbox, until_or_exit
from harness.state_directory import broker_login, endpoint_file
from support.documentation import program

SECRET = "correct horse battery staple"
CAPTURE = """
import socket
ALL_PROTOCOLS = 3
packets = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS))
packets.bind(("eth0", 0))
with open("capture", "wb", buffering=0) as file:
    print("capturing", flush=True)
    while True:
        file.write(packets.recv(1 << 17))
"""
# The low bytes of each number spell "RK". Doubling or halving it changes only its exponent.
MARKED = """
import os, struct, time, torch, reknit
marked = torch.full((100_000,), *struct.unpack("<f", b"RK\\x80\\x3f"))
model = torch.nn.Linear(100_000, 1, bias=False)
"""
SCRIPTS = {
    "ring": MARKED
    + """
with reknit.join(reknit.State(model=model)) as ring:
    for step in ring.steps(torch.zeros(100_000), micro_batch=1, slots=2, epochs=1, seed=0):
        for _ in step:
            step.backward(model(marked).sum())
        time.sleep(0.05)
""",
    "restart": MARKED
    + """
torch.distributed.init_process_group("gloo")
model.register_buffer("marked", marked)
for step in reknit.State(model=model).loop(range(100_000)):
    time.sleep(0.05)
""",
}
MARKED_TENSOR = re.compile(rb"(RK..){64}", re.DOTALL)
ENOUGH_BYTES = 4_000_000  # Only gradients or snapshots add up to this much.


@pytest.fixture
def hosts(sandbox: Sandbox) -> Iterator[list[Host]]:
    try:
        with Hosts() as network:
            a, b = network.add("a"), network.add("b")
            sandbox.spawn([*a.wrap, sys.executable, "-c", CAPTURE]).until("capturing")
            yield [a, b]
    except NoHosts as error:
        pytest.skip(str(error))


def home_of(sandbox: Sandbox, host: Host) -> Path:
    return Path(f"{sandbox.home}-{host.name}")


def on_host(sandbox: Sandbox, host: Host, command: str, secret: str = SECRET) -> Command:
    variables = {
        "REKNIT_HOME": str(home_of(sandbox, host)),
        "REKNIT_SECRET": secret,
        "GLOO_SOCKET_IFNAME": "eth0",
    }
    return sandbox.start(*command.split(), variables=variables, wrap=host.wrap)


def assert_hides_broker_traffic(captured: bytes, password: str) -> None:
    assert b"INFO {" in captured
    for text in (SECRET, password, "CONNECT {", "PUB ", "MSG ", "job.submitted"):
        # Random bytes can contain a short word, but not with a subject after it.
        suffix = rb"[\w$]+\.\w{3}" if text.endswith(" ") else b""
        assert not re.search(re.escape(text.encode()) + suffix, captured), text


@pytest.mark.parametrize("mode", SCRIPTS)
@pytest.mark.parametrize("option", ["", "--no-encrypt-links"], ids=["default", "option"])
def test_tensors_are_readable_only_with_the_option(
    sandbox: Sandbox, hosts: list[Host], mode: str, option: str
) -> None:
    sandbox.env |= WITH_TORCH
    sandbox.script("train.py", SCRIPTS[mode])
    rendezvous = f"--rdzv-backend c10d --rdzv-endpoint {hosts[0].address}"
    flags = "--ring" if mode == "ring" else f"--snapshot-every 1 {rendezvous}"
    command = f"run --job j --nnodes 2 --checkpoint-dir ck {flags} {option} train.py"
    nodes = [on_host(sandbox, host, command) for host in hosts]
    capture = sandbox.directory / "capture"
    until_or_exit(nodes, lambda: capture.stat().st_size > ENOUGH_BYTES, "the traffic")

    captured = capture.read_bytes()
    assert bool(MARKED_TENSOR.search(captured)) == bool(option)
    _, password = broker_login(home_of(sandbox, hosts[0]), "j")
    assert_hides_broker_traffic(captured, password)
    for file in (sandbox.directory / "ck").rglob("*.json"):
        assert not re.search(f"{SECRET}|{password}|PRIVATE KEY", file.read_text())


def test_node_with_files_joins_job_that_uses_the_directory(
    sandbox: Sandbox, hosts: list[Host]
) -> None:
    sandbox.env |= WITHOUT_TORCH
    sandbox.script("train.py", "import os; print('of', os.environ['WORLD_SIZE'])")
    sandbox.script("secret", f"{SECRET}\n")
    command = "run --job j --nnodes 2 --checkpoint-dir ck"
    first = on_host(sandbox, hosts[0], f"{command} train.py")
    endpoint = endpoint_file(home_of(sandbox, hosts[0]), "j")
    until_or_exit([first], endpoint.exists, "the broker")

    stranger = on_host(sandbox, hosts[1], f"{command} train.py", "a different secret")
    assert stranger.wait() == 77
    assert "REKNIT_SECRET" in stranger.shown

    flags = f"--nats {endpoint} --secret-file secret --node b"
    second = on_host(sandbox, hosts[1], f"{command} {flags} train.py", "")
    for node in (first, second):
        assert (node.wait(), node.out) == (0, ["of 2"]), node.shown


def test_shared_control_plane_serves_job_and_documented_subscriber(
    sandbox: Sandbox, hosts: list[Host]
) -> None:
    a, b = hosts
    sandbox.env |= WITHOUT_TORCH
    sandbox.script("subscribe.py", program("docs/how-to/monitor-a-job.md", "subscribe.py").code)
    sandbox.script("fail.py", "raise SystemExit(1)")
    sandbox.script("train.py", "import os; print(os.environ['MASTER_ADDR'])")
    on_host(sandbox, a, f"up --foreground --host {a.address}")
    endpoint = endpoint_file(home_of(sandbox, a))
    until_or_exit(sandbox.commands[-1:], endpoint.exists, "the broker")
    subscriber = sandbox.spawn([*b.wrap, sys.executable, "-u", "subscribe.py", endpoint])
    subscriber.until("Waiting for alerts.")

    job = on_host(sandbox, b, f"run --job demo --nats {endpoint} --nproc-per-node 2 train.py")
    assert (job.wait(), job.out) == (0, ["127.0.0.1"] * 2), job.shown
    assert on_host(sandbox, b, f"run --job tutorial --nats {endpoint} fail.py").wait() == 1
    subscriber.until("raised job-failed")
    _, password = broker_login(home_of(sandbox, a))
    assert_hides_broker_traffic((sandbox.directory / "capture").read_bytes(), password)
