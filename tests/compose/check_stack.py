"""Builds the image, and runs infra/demo.sh and infra/compose.yaml on a Docker engine.

`make test-docker` runs this file. pytest does not collect it by default.

The tests use the user's Docker if it is running, and otherwise the engine of lab.sh. They work in a
copy of the repository, replace the image's tag, and need the ports of compose.yaml to be free.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest
import yaml

from harness.waiting import TIMEOUT, until
from support.documentation import ROOT

pytestmark = pytest.mark.timeout(3600)

T = TypeVar("T")

LAB = str(Path(__file__).with_name("lab.sh"))
COMPOSE_FILE = (ROOT / "infra/compose.yaml").read_text()
IMAGE = yaml.safe_load(COMPOSE_FILE)["x-service"]["image"]
PROJECT = "reknit-test"  # A real deployment on the same engine keeps its containers and volumes.
NODES = (f"{PROJECT}-a", f"{PROJECT}-b")
ENTER, CTRL_C = b"\n", b"\x03"
# The commands in the header of compose.yaml, as one script for each block.
DEPLOY, TRAIN, INSPECT, ADD_REDUCTION_SERVER = (
    re.sub(r"(?m)^# +", "", block) for block in re.findall(r"(?m)(?:^# {5}.*\n)+", COMPOSE_FILE)
)


def wait_for(condition: Callable[[], T | None], what: str) -> T:
    return until(condition, what, every=1.0)


class Machine:
    """Runs shell commands as an ordinary user of the engine, in a copy of infra/."""

    def __init__(self, prefix: list[str]) -> None:
        self._prefix = prefix
        self.clone = subprocess.check_output([*prefix, "mktemp", "-d"], text=True).strip()
        archive = subprocess.check_output(
            "git ls-files -z --cached --others --exclude-standard"
            " | tar -c --null --ignore-failed-read -T -",
            shell=True,
            cwd=ROOT,
        )
        subprocess.run([*prefix, "tar", "-xp", "-C", self.clone], input=archive, check=True)

    def command(self, script: str) -> list[str]:
        setup = f"cd {self.clone}/infra; export COMPOSE_PROJECT_NAME={PROJECT}\n"
        # A shell starts background commands, such as this test, with SIGINT ignored.
        return [*self._prefix, "env", "--default-signal", "bash", "-ec", setup + script]

    def run(self, script: str, *, code: int | None = 0) -> str:
        """Return both outputs of a script, and check its exit code unless `code` is None."""
        result = subprocess.run(
            self.command(script),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert code in (None, result.returncode), f"{script}\n{result.stdout}"
        return result.stdout.strip()

    def get(self, url: str, token: str = "") -> str:
        return self.run(f"curl -sS -H 'Authorization: Bearer {token}' '{url}'", code=None)

    def assert_demo_is_removed(self) -> None:
        for kind in ("container ls --all", "network ls", "volume ls"):
            label = "label=com.docker.compose.project=reknit-demo"
            assert self.run(f"docker {kind} --quiet --filter {label}") == "", kind


def has_docker() -> bool:
    if not shutil.which("docker"):
        return False
    return subprocess.run(["docker", "ps"], capture_output=True, check=False).returncode == 0


@pytest.fixture(scope="module")
def machine() -> Iterator[Machine]:
    with contextlib.ExitStack() as cleanup:
        prefix = []
        if not has_docker():
            subprocess.run([LAB, "prepare"], check=True)
            subprocess.run([LAB, "start"], check=True)
            cleanup.callback(subprocess.run, [LAB, "stop"], check=True)
            prefix = [LAB, "user"]
        created = Machine(prefix)
        cleanup.callback(created.run, f"rm -rf {created.clone}")
        created.run(f"cd ..; docker build -f infra/Dockerfile -t {IMAGE} .")
        yield created


# The image


def test_image_contains_the_current_source(machine: Machine) -> None:
    checksums = "find -L . -type f ! -name '*.pyc' | LC_ALL=C sort | xargs sha256sum"
    script = shlex.quote(f"cd /opt/reknit/lib/python*/site-packages/reknit && {checksums}")
    installed = machine.run(f"docker run --rm --entrypoint sh {IMAGE} -c {script}")
    assert installed.splitlines() == machine.run(f"cd ../src/reknit; {checksums}").splitlines()


# The demo


class Terminal:
    """`make demo-stack` in a pseudoterminal."""

    def __init__(self, machine: Machine, log: Path) -> None:
        self._log = log
        with log.open("wb") as file:
            self.process = subprocess.Popen(
                machine.command("cd ..; SHELL=/bin/bash script -qefc 'make demo-stack' /dev/null"),
                stdin=subprocess.PIPE,
                stdout=file,
                bufsize=0,
            )

    @property
    def shown(self) -> str:
        return self._log.read_text(errors="replace")

    def until(self, text: str) -> None:
        wait_for(lambda: text in self.shown or self.process.poll() is not None, text)
        assert text in self.shown, self.shown

    def press(self, key: bytes) -> None:
        assert self.process.stdin
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(key)


@pytest.fixture
def terminal(machine: Machine, tmp_path: Path) -> Iterator[Terminal]:
    created = Terminal(machine, tmp_path / "terminal.log")
    with created.process:
        yield created
        created.press(CTRL_C)
        created.process.wait(TIMEOUT)


def test_demo_shows_loss_and_return_of_a_node_without_a_terminal(machine: Machine) -> None:
    shown = machine.run("cd ..; make demo-stack")
    print(shown)
    _, _, before, during, after, *_ = shown.split(">>> ")
    assert "3 workers:" in before
    assert re.search(r"(?s)2 workers:.*node-lost +node-3.*Trace: .*Dashboard: ", during)
    assert "3 workers:" in after
    assert "node-lost" not in after
    machine.assert_demo_is_removed()


def test_demo_serves_its_links_until_enter(machine: Machine, terminal: Terminal) -> None:
    terminal.until("press Enter")
    trace = re.findall(r"Trace: +(\S+)", terminal.shown)[0]
    spans = machine.get(trace.replace("/trace/", "/api/v3/traces/"))
    assert all(word in spans for word in ("node-3", "node-1-0", "reknit-membership")), spans
    address, token = re.findall(r"Dashboard: (\S+)/\?job=demo#token=(\S+)", terminal.shown)[0]
    assert json.loads(machine.get(f"{address}/report?job=demo", token))["job"] == "demo"
    assert "another demo" in machine.run("./demo.sh", code=1)
    assert terminal.process.poll() is None

    terminal.press(ENTER)
    assert terminal.process.wait(TIMEOUT) == 0
    machine.assert_demo_is_removed()


def test_demo_cleans_up_when_ctrl_c_is_repeated_during_the_start(
    machine: Machine, terminal: Terminal
) -> None:
    terminal.until("Starting NATS")
    wait_for(lambda: machine.run("docker ps -q --filter name=reknit-demo-nats"), "the broker")

    def has_exited() -> bool:
        terminal.press(CTRL_C)
        return terminal.process.poll() is not None

    until(has_exited, "the exit of the demo", every=0.3)
    machine.assert_demo_is_removed()


def test_demo_names_a_failed_container_and_cleans_up(machine: Machine, terminal: Terminal) -> None:
    terminal.until("Starting NATS")
    node = wait_for(lambda: machine.run("docker ps -q --filter name=reknit-demo-node-2"), "a node")
    machine.run(f"docker kill {node}")
    assert terminal.process.wait(TIMEOUT) != 0
    assert "error: node-2 exited" in terminal.shown
    machine.assert_demo_is_removed()


# The stack


class Stack:
    """compose.yaml, deployed as its header describes. Containers act as the training machines."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        # Containers on Docker's default network reach the machine under this address.
        self.address = machine.run(
            "docker network inspect bridge -f '{{(index .IPAM.Config 0).Gateway}}'"
        )
        self.checkpoints = f"{machine.clone}/checkpoints"
        example = (ROOT / "infra/.env.example").read_text()
        password, user = re.findall(r"`((?:openssl|echo) .*?)`", example)
        self.values = {
            name: machine.run(password)
            for name in re.findall(r"(?m)^(\w+_(?:PASSWORD|SECRET))=", example)
        }
        self.values |= {
            "CONTROL_HOST": self.address,
            "CHECKPOINT_DIR": self.checkpoints,
            "CHECKPOINT_USER": machine.run(user),
            "OTLP_ADDRESS": self.address,
            "REKNIT_JOB": "served",
        }

    def deploy(self) -> None:
        copy, start = DEPLOY.splitlines()
        edits = [f"sed -i '/^{name}=/s|$|{value}|' .env" for name, value in self.values.items()]
        self._machine.run("\n".join([f"mkdir {self.checkpoints}", copy, *edits, start]))

    @contextlib.contextmanager
    def training(self, script: str) -> Iterator[None]:
        """Run a script on two training machines, after replacing each <NAME> with its value."""
        script = re.sub(r"<(\w+)>", lambda found: self.values[found[1]], script)
        try:
            for node in NODES:
                self._machine.run(
                    f"docker run -d --name {node} --hostname {node} --user $(id -u):$(id -g)"
                    " -e USER=trainer -e REKNIT_HOME=/tmp/home -e OMP_NUM_THREADS=1"
                    f" -v {self.checkpoints}:{self.checkpoints}"
                    f" -v {self._machine.clone}/tests/compose/train.py:/app/train.py:ro"
                    f" --entrypoint bash {IMAGE} -ec {shlex.quote(script)}"
                )
            yield
        finally:
            print(self._machine.run(f"docker logs {NODES[0]}", code=None))
            self._machine.run(f"docker rm -f {' '.join(NODES)}", code=None)

    def output(self) -> str:
        return self._machine.run(f"docker logs {NODES[0]}")

    def wait_for_nodes(self) -> None:
        codes = self._machine.run(f"timeout {TIMEOUT} docker wait {' '.join(NODES)}")
        assert codes.split() == ["0", "0"]

    def reknit(self, arguments: str) -> str:
        return self._machine.run(f"docker compose exec monitor reknit {arguments}")

    def status(self, job: str) -> Any:
        return json.loads(self.reknit(f"status --json --job {job} 2> /dev/null"))

    def token(self) -> str:
        return self._machine.run(INSPECT.splitlines()[0])


class TestStack:
    """These tests share one deployment, which is removed before other tests need its ports."""

    @pytest.fixture(scope="class")
    @classmethod
    def stack(cls, machine: Machine) -> Iterator[Stack]:
        created = Stack(machine)
        try:
            created.deploy()
            yield created
        finally:
            machine.run("docker compose --profile reduction down --volumes")

    def test_job_of_the_header_completes(self, machine: Machine, stack: Stack) -> None:
        with stack.training(TRAIN):
            stack.wait_for_nodes()
            assert '"accuracy"' in stack.output()
        assert "completed" in machine.run(INSPECT)
        assert "cleanup-failed" not in stack.reknit("alerts --all --job digits")
        assert "membership" in stack.reknit("status --services")

    def test_reduction_server_of_the_header_joins_its_job(
        self, machine: Machine, stack: Stack
    ) -> None:
        def servers() -> list[str]:
            return [server["state"] for server in stack.status("served")["reduction"]["servers"]]

        machine.run(ADD_REDUCTION_SERVER)
        endless = TRAIN.replace("--job digits", "--job served").strip() + " --epochs 100000"
        with stack.training(endless):
            wait_for(lambda: "loss" in stack.output(), "the first steps")
            wait_for(lambda: servers() == ["up"], "the server")
            stack.reknit("stop --now --job served")
        machine.run("docker compose rm --stop --force reduction")

    def test_web_interfaces_listen_only_on_loopback(self, machine: Machine, stack: Stack) -> None:
        for port in re.findall(r"http://localhost:(\d+)", COMPOSE_FILE):
            machine.run(f": < /dev/tcp/127.0.0.1/{port}")
            assert "refused" in machine.run(f": < /dev/tcp/{stack.address}/{port}", code=1)

    def test_dashboard_explains_where_its_token_is(self, machine: Machine, stack: Stack) -> None:
        url = "http://localhost:8080/runs"
        [command] = re.findall(r"`(cat .*?)`", machine.get(url))
        token = machine.run(f"docker compose exec monitor {command}")
        machine.run(f"curl -fsS -H 'Authorization: Bearer {token}' {url}")

    def test_prometheus_scrapes_the_monitor(self, machine: Machine, stack: Stack) -> None:
        targets = "http://localhost:9090/api/v1/targets"
        wait_for(lambda: '"health":"up"' in machine.get(targets), "a scrape")

    def test_demo_names_a_port_that_is_in_use(self, machine: Machine, stack: Stack) -> None:
        assert "port 8080 is already in use" in machine.run("./demo.sh", code=1)
        machine.assert_demo_is_removed()

    def test_job_survives_a_killed_rank_and_the_replacement_of_the_stack(
        self, machine: Machine, stack: Stack
    ) -> None:
        gate = f"{stack.checkpoints}/gate"
        exports = TRAIN[: TRAIN.index("reknit run")]
        command = (
            f"GATE={gate} reknit run --job ddp --nnodes 2 --checkpoint-dir <CHECKPOINT_DIR>"
            " --checkpoint-every-seconds 3 --keep 2 train.py 0.15"
        )
        token = stack.token()

        def checkpoints() -> list[str]:
            return machine.run(f"ls {stack.checkpoints}/ddp | grep ^step-", code=None).split()

        def is_traced_by_a_node(since: str) -> bool:
            spans = machine.run(
                f"trace=$(docker compose exec -T monitor python - {since} < demo_trace.py)\n"
                "curl -sS http://localhost:16686/api/v3/traces/$trace",
                code=None,
            )
            return f'"host.name","value":{{"stringValue":"{NODES[1]}"' in spans

        with stack.training(exports + command):
            wait_for(lambda: "first step 0" in stack.output(), "the first step")
            wait_for(
                lambda: machine.run(f"find {stack.checkpoints}/ddp -name manifest.json"), "a save"
            )
            workers = stack.status("ddp")["workers"]
            [pid] = [worker["pid"] for worker in workers if worker["node"] == NODES[1]]
            killed_at = machine.run("date -u +%FT%TZ")
            machine.run(f"docker exec {NODES[1]} bash -c 'kill -9 {pid}'")
            wait_for(lambda: re.search("first step [1-9]", stack.output()), "the resume")
            wait_for(lambda: "worker-" in stack.reknit("alerts --all --job ddp"), "the alert")
            wait_for(lambda: is_traced_by_a_node(killed_at), "the trace")

            machine.run("docker compose down; docker compose up -d --wait")
            assert stack.token() == token
            machine.run(f"touch {gate}")
            stack.wait_for_nodes()
            weights = set(re.findall(r"weights (\w{64})", stack.output()))

        wait_for(lambda: len(checkpoints()) == 2, "the deletion of old checkpoints")
        reference = machine.run(
            f"docker run --rm -v {machine.clone}/tests/compose/train.py:/app/train.py:ro"
            f" --entrypoint torchrun {IMAGE} --nproc-per-node 2 --master-addr 127.0.0.1 train.py 0"
        )
        assert len(weights) == 1
        assert weights == set(re.findall(r"weights (\w{64})", reference))
