"""Unauthorized peers try every port of a secured job.

Afterwards, everything the job left is searched for secrets.

The tests share the job and run in order.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import dataclasses
import json
import socket
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from harness.sandbox import Command, Sandbox
from harness.state_directory import permission_violations
from harness.step_log import StepLog
from harness.waiting import TIMEOUT, until
from reknit._utils.errors import ControlPlaneUnreachable, Unauthorized
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.config.hosts import split
from reknit.events import Event, RingBroken, WorldChanged
from reknit.network.links.listener import Identity, connect
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_connection import Refused
from reknit.security.dashboard_token import view_token
from reknit.security.key_file import Key, read_key
from support.buses import joined
from support.keys import JOB, Keys, Tap
from support.runs.step_notes import SCRIPT, wait_until_training_together

pytestmark = pytest.mark.slow

DASHBOARD_PATHS = ("/runs", "/charts", "/report", "/metrics")


def read_events(url: str, key: str) -> list[Event]:
    async def read() -> list[Event]:
        async with joined(Endpoint(url=url, key=key).acting_as("", JOB), timeout=30) as bus:
            return [record.event for record in await bus.backlog(job=JOB)]

    return asyncio.run(read())


def connect_to_worker(address: str, key: str, secret: str) -> None:
    identity = Identity(JOB, "x", secret, tls=MutualTls(key, JOB) if key else None)
    connect(identity, "n-0", address, "file").close()


def replay(address: str, recorded: bytes) -> None:
    """Send recorded bytes, and wait until the peer closes the connection."""
    with (
        socket.create_connection(split(address), TIMEOUT) as connection,
        contextlib.suppress(ConnectionError),
    ):
        connection.sendall(recorded)
        while connection.recv(65536):
            pass


def wait_for_text(file: Path, text: str, occurrences: int = 1) -> None:
    until(
        lambda: file.read_text().count(text) >= occurrences,
        f"{text!r} in {file.name}",
        TIMEOUT,
        0.1,
    )


@dataclasses.dataclass
class SecuredJob:
    sandbox: Sandbox
    keys: Keys
    launcher: Command

    def __post_init__(self) -> None:
        folder, key = Home(self.sandbox.home).job(JOB), read_key(self.keys["control"])
        self.directory = self.sandbox.home / "jobs" / JOB
        self.broker_url, self.broker_log = folder.endpoint().url, folder.store / "nats.log"
        self.secret = key.for_job(key.secret, JOB)
        members = [event for event in self.events() if isinstance(event, WorldChanged)][-1].members
        self.worker_address = next(member.address for member in members if member.worker == "n-0")
        self.worker_log = folder.logs / "n-0.log"

    def events(self) -> list[Event]:
        return read_events(self.broker_url, self.keys["reader"])

    @contextlib.contextmanager
    def dashboard(self) -> Iterator[tuple[httpx.Client, str]]:
        """Yield a client for the dashboard, and the access token."""
        until((self.directory / "monitor.port").exists, "the dashboard", TIMEOUT)
        token, port = (
            (self.directory / f"monitor.{name}").read_text().strip() for name in ("token", "port")
        )
        with httpx.Client(
            base_url=f"http://127.0.0.1:{port}", timeout=TIMEOUT, trust_env=False
        ) as client:
            until(lambda: client.get("/readyz").is_success, "the monitor", TIMEOUT, 0.1)
            yield client, token


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredJob]:
    sandbox = Sandbox(tmp_path_factory.mktemp("job"))
    keys = Keys(sandbox.home)
    sandbox.script("train.py", SCRIPT)
    flags = (
        f"--job={JOB}",
        "--node=n",
        "--nproc-per-node=2",
        f"--checkpoint-dir={sandbox.home / 'shared'}",
    )
    try:
        launcher = sandbox.start("run", "--ring", *flags, "train.py", ".", "0.05", "100000", "-1")
        wait_until_training_together(StepLog(sandbox.directory), 2)
        yield SecuredJob(sandbox, keys, launcher)
    finally:
        sandbox.clean()


@pytest.mark.parametrize(
    "name", ["", "expired", "neighbour", "foreign", "revoked"], ids=lambda name: name or "none"
)
def test_broker_and_worker_reject_an_invalid_key(job: SecuredJob, name: str) -> None:
    key = name and job.keys[name]
    with pytest.raises(Unauthorized):
        read_events(job.broker_url, key)
    with pytest.raises(Refused) as refused:
        # The job's secret does not replace a key.
        connect_to_worker(job.worker_address, key, job.secret)
    wait_for_text(job.worker_log, str(refused.value))


@pytest.mark.parametrize(
    ("name", "logged"), [("expired", "certificate has expired"), ("neighbour", "Publish Violation")]
)
def test_broker_rejects_an_invalid_key_when_the_client_skips_its_own_check(
    job: SecuredJob, monkeypatch: pytest.MonkeyPatch, name: str, logged: str
) -> None:
    monkeypatch.setattr(Key, "check", lambda *_: "")
    with pytest.raises(ControlPlaneUnreachable):
        read_events(job.broker_url, job.keys[name])
    wait_for_text(job.broker_log, logged)


def test_recorded_sessions_are_encrypted_and_cannot_be_replayed(job: SecuredJob) -> None:
    broker = job.broker_url.removeprefix("nats://")
    with (
        contextlib.closing(Tap(broker)) as to_broker,
        contextlib.closing(Tap(job.worker_address)) as to_worker,
    ):
        read_events(f"nats://{to_broker.address}", job.keys["node"])
        connect_to_worker(to_worker.address, job.keys["node"], job.secret)
    assert JOB.encode() not in to_broker.sent + to_worker.sent
    replay(broker, to_broker.sent)
    wait_for_text(job.broker_log, "bad record MAC")
    earlier = job.worker_log.read_text().count("handshake")
    replay(job.worker_address, to_worker.sent)
    wait_for_text(job.worker_log, "handshake", earlier + 1)


def test_dashboard_rejects_requests_without_the_token_or_from_other_sites(job: SecuredJob) -> None:
    with job.dashboard() as (client, token):
        bearer = {"authorization": f"Bearer {token}"}
        for path in (*DASHBOARD_PATHS, "/stream", "/output", "/report", f"/runs?token={token}"):
            for headers in (
                {},
                {"authorization": "Bearer x"},
                bearer | {"sec-fetch-site": "same-site"},
            ):
                assert client.get(path, headers=headers).status_code == 401
        assert client.get("/page/%2e%2e/runs").status_code == 404
        client.headers.update(bearer)
        assert client.get("/runs").is_success
        assert client.get("/runs", headers={"sec-fetch-site": "cross-site"}).status_code == 401


def test_rejected_peers_do_not_disturb_the_ring(job: SecuredJob) -> None:
    events = job.events()
    assert not [event for event in events if isinstance(event, RingBroken)]
    # The workers form one ring, which never changes.
    modes = [
        event.mode
        for event in events
        if isinstance(event, WorldChanged) and event.status == "running"
    ]
    assert modes == ["ring"]


def test_job_leaks_no_secret(job: SecuredJob) -> None:
    sandbox = job.sandbox
    with job.dashboard() as (client, token):
        client.headers["authorization"] = f"Bearer {token}"
        dashboard = "".join(client.get(path).raise_for_status().text for path in DASHBOARD_PATHS)
    events, processes, violations = (
        job.events(),
        sandbox.processes(),
        permission_violations(sandbox.home),
    )
    environments = b"".join(Path(f"/proc/{pid}/environ").read_bytes() for pid in processes)
    sandbox.call("stop", f"--job={JOB}")
    assert job.launcher.wait(TIMEOUT) == 143, job.launcher.shown
    assert permission_violations(sandbox.home) == violations

    assert [path for path in sandbox.home.rglob("*") if path.stat().st_mode & 0o077] == []
    files = [
        path
        for top in (job.directory, sandbox.home / "shared")
        for path in top.rglob("*")
        if path.is_file()
    ]
    assert {".log", ".jsonl", ".safetensors", ".blk"} <= {file.suffix for file in files}
    contents = {str(file): file.read_bytes() for file in files if file.name != "monitor.token"}
    visible = {
        "output": job.launcher.shown,
        "events": events,
        "command lines": processes,
        "dashboard": dashboard,
    }
    contents |= {name: str(value).encode() for name, value in visible.items()}

    key, authority = (
        read_key(job.keys["control"]),
        json.loads((job.keys.directory / "authority.json").read_text()),
    )
    (credentials,) = key.credentials
    private_key_line, signing_keys = (
        credentials.identity.splitlines()[-3],
        credentials.signing.values(),
    )
    texts = (
        token,
        view_token(token),
        key.secret,
        credentials.gossip,
        private_key_line,
        authority["seed"],
        authority["issuers"][0]["seed"],
    )
    secrets = [*map(str.encode, texts), *signing_keys, *map(base64.b64encode, signing_keys)]
    assert not any(secret in environments for secret in secrets)
    # Child processes may receive this one in their environment.
    secrets.append(job.secret.encode())
    assert [
        name for name, data in contents.items() if any(secret in data for secret in secrets)
    ] == []
