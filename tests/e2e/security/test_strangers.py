"""Strangers try each port of a job that trains; then all that the job has left is searched for its secrets.

What they are told is the table in docs/security.md: `REKNIT_WRITE_TABLE=1` writes it there.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import re
import socket
from pathlib import Path

import httpx
import pytest

from reknit.config.address import split
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.runtime.errors import ControlPlaneUnreachable, Unauthorized
from reknit.security.key_file import Key, read_key
from reknit.worker.links import peer_authentication
from reknit.worker.links.mutual_tls import MutualTls
from reknit.worker.links.peer_authentication import Hello, Refused
from support.agents import until
from support.buses import joined
from support.keys import JOB, Keys, Tap
from support.launchers import Place
from support.runs.tiny import TINY

PAGE = Path(__file__).parents[3] / "docs" / "security.md"
STRANGERS = {
    "no key": "",
    "an expired key": "expired",
    "another job's key": "neighbour",
    "another cluster's key": "foreign",
    "a revoked key": "revoked",
}


async def read_log(url: str, key: str, timeout: float = 30) -> list:
    async with joined(Endpoint(url=url, key=key).acting_as("", JOB), timeout=timeout) as bus:
        return await bus.backlog(job=JOB)


def dial(address: str, key: str, secret: str) -> None:
    with (
        socket.create_connection(split(address), 60) as plain,
        MutualTls(key, JOB).connect(plain, plain) if key else plain as sock,
    ):
        peer_authentication.initiate(sock, Hello(JOB, "file", 1 << 62, "x", 1, "n-0"), secret)


def play(address: str, recorded: bytes) -> None:
    with socket.create_connection(split(address), 60) as sock, contextlib.suppress(ConnectionError):
        sock.sendall(recorded)
        while sock.recv(9999):
            pass


def logged(file: Path, pattern: str) -> str:
    until(lambda: re.search(pattern, file.read_text()), pattern, 60)
    return re.search(pattern, file.read_text())[0]


def refusals(place: Place, keys: Keys, secret: str, monkeypatch) -> str:
    folder = Home(place.home).job(JOB)
    url, broker_log, worker_log = folder.endpoint().url, folder.store / "nats.log", folder.logs / "n-0.log"
    told = [one.event for one in asyncio.run(read_log(url, keys["reader"]))]
    worker = next(one.address for one in told if getattr(one, "worker", "") == "n-0" and hasattr(one, "address"))
    rows = [("a stranger with", "at the broker", "at a worker"), ("---",) * 3]
    for who, name in STRANGERS.items():
        key = name and keys[name]
        with pytest.raises(Unauthorized) as at_broker:
            asyncio.run(read_log(url, key))
        if name in ("expired", "neighbour"):  # so far it was our own client that refused
            with monkeypatch.context() as patch:
                patch.setattr(Key, "check", lambda *_: "")
                with pytest.raises(ControlPlaneUnreachable):
                    asyncio.run(read_log(url, key))
            logged(broker_log, "certificate has expired" if name == "expired" else "Publish Violation")
        with pytest.raises(Refused) as at_worker:
            dial(worker, key, secret)  # even with the job's secret
        said = re.sub(r"^the broker at .*?: | \(.*\)$| on [\d-]+$", "", str(at_broker.value))
        rows.append((who, said, logged(worker_log, re.escape(str(at_worker.value)))))
    broker = url.removeprefix("nats://")
    with contextlib.closing(Tap(broker)) as one, contextlib.closing(Tap(worker)) as other:
        asyncio.run(read_log(f"nats://{one.address}", keys["node"]))
        dial(other.address, keys["node"], secret)
    assert JOB.encode() not in one.sent + other.sent
    play(broker, one.sent)
    play(worker, other.sent)
    lines = logged(broker_log, "TLS handshake error: .*bad record MAC"), logged(worker_log, "the handshake .* changed")
    return "".join(f"| {' | '.join(row)} |\n" for row in [*rows, ("a recorded session", *lines)])


def try_page(folder: Path) -> tuple[str, str]:
    """Return its token, and all that it shows."""
    until((folder / "monitor.port").exists, "the page", 60)
    token, port = ((folder / f"monitor.{what}").read_text().strip() for what in ("token", "port"))
    bearer, paths = {"authorization": f"Bearer {token}"}, ("/runs", "/charts", "/change", "/metrics")
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False) as page:
        until(lambda: page.get("/readyz").is_success, "the monitor", 60)
        for path in (*paths, "/stream", "/output", "/login", f"/runs?token={token}"):
            for headers in ({}, {"authorization": "Bearer x"}, bearer | {"sec-fetch-site": "same-site"}):
                assert page.get(path, headers=headers).status_code == 401
        assert page.get("/page/%2e%2e/runs").status_code == 404
        cookie = page.get("/login", headers=bearer).headers["set-cookie"]
        assert page.post("/ask", json={}).status_code == 401  # the cookie is for looking
        assert page.get("/runs", headers={"sec-fetch-site": "cross-site"}).status_code == 401
        return token, cookie + "".join(page.get(path).raise_for_status().text for path in paths)


@pytest.mark.timeout(300)
def test_strangers_are_refused_the_job_does_not_notice_and_no_secret_is_left(
    place: Place, keys: Keys, monkeypatch
) -> None:
    script, folder = place.script("tiny.py", TINY), place.home / "jobs" / JOB
    saves = ("--checkpoint-dir", str(place.home / "shared"))
    run = place.start("run", "--job", JOB, "--node", "n", "--nproc-per-node", "2", *saves, str(script), "gate", "9999")
    run.until("loss ", 120)
    key = read_key(keys["control"])
    secret = key.for_job(key.secret, JOB)
    table = refusals(place, keys, secret, monkeypatch)
    token, shown = try_page(folder)
    log = asyncio.run(read_log(Home(place.home).job(JOB).endpoint().url, keys["reader"]))
    kinds = [type(one.event).__name__ for one in log]
    assert "RingBroken" not in kinds
    worlds = [one.event for one in log if type(one.event).__name__ == "WorldChanged"]
    # The processes start as ranks and then form one ring, which never changes.
    assert [world.mode for world in worlds if world.status == "running"] == ["restart", "ring"]
    processes = place.processes()
    environments = b"".join(Path(f"/proc/{pid}/environ").read_bytes() for pid in processes)
    place.call("stop", "--job", JOB)
    assert run.wait() == 143, run.shown
    assert "forbids" not in run.shown

    assert [path for path in place.home.rglob("*") if path.stat().st_mode & 0o077] == []
    files = [p for top in (folder, place.home / "shared") for p in top.rglob("*") if p.is_file()]
    assert {".log", ".jsonl", ".safetensors", ".blk"} <= {file.suffix for file in files}
    places = {str(file): file.read_bytes() for file in files if file.name != "monitor.token"}
    said = {"output": run.shown, "events": log, "processes": processes, "page": shown}
    places |= {name: str(what).encode() for name, what in said.items()}
    (mine,), state = key.credentials, json.loads((keys.folder / "authority.json").read_text())
    texts = (token, key.secret, mine.gossip, mine.identity.splitlines()[-3], state["seed"], state["issuers"][0]["seed"])
    hidden = [*map(str.encode, texts), *mine.signing.values(), *map(base64.b64encode, mine.signing.values())]
    assert not any(one in environments for one in hidden)
    assert [name for name, data in places.items() if any(one in data for one in (*hidden, secret.encode()))] == []

    if os.environ.get("REKNIT_WRITE_TABLE"):
        PAGE.write_text(re.sub(r"\| a stranger with .*\n(\|.*\n)*", table, PAGE.read_text()))
    assert table in PAGE.read_text()
