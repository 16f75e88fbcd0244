"""Where further nodes come from: each provider is told a number, and has so many."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from reknit.events import JobSubmitted
from reknit.runtime.errors import UsageError
from reknit.services.monitor.providers import local
from reknit.services.monitor.providers.command import Command
from reknit.services.monitor.providers.kubernetes import Kubernetes
from reknit.services.monitor.providers.local import Local, command
from reknit.services.monitor.providers.provider import Wanted
from reknit.services.monitor.providers.provision import provider_of
from support.servers.api_server import TOKEN, ApiServer

SPEC = JobSubmitted(run="r1", script="/w/train.py", args=("--lr", "1"), min_nodes=1, max_nodes=4, nproc_per_node=2)


def wanted(nodes: int, *there: str, spec: JobSubmitted = SPEC) -> Wanted:
    return Wanted("digits", nodes, there, spec)


@pytest.fixture
def api() -> Iterator[ApiServer]:
    with ApiServer().serving() as server:
        yield server


@pytest.fixture
def account(tmp_path: Path) -> Path:
    """What Kubernetes mounts into each pod."""
    (tmp_path / "token").write_text(TOKEN)
    (tmp_path / "namespace").write_text("train")
    return tmp_path


async def test_a_statefulset_is_scaled_by_its_scale_subresource(api: ApiServer, account: Path) -> None:
    provider = Kubernetes(f"statefulset/{{job}}@{api.url}", account)
    for nodes in (3, 3, 1):
        assert await provider.provide(wanted(nodes, "a")) == ()
        assert api.replicas == nodes


async def test_of_an_indexed_job_both_numbers_are_changed_together(api: ApiServer, account: Path) -> None:
    await Kubernetes(f"job/digits@{api.url}", account).provide(wanted(4, "a"))
    assert (api.job["parallelism"], api.job["completions"]) == (4, 4)


@pytest.mark.parametrize(("token", "what", "said"), [("wrong", "job/digits", "401"), (TOKEN, "job/other", "not found")])
async def test_what_kubernetes_refuses_is_said(api: ApiServer, account: Path, token: str, what: str, said: str) -> None:
    (account / "token").write_text(token)
    with pytest.raises(OSError, match=said):
        await Kubernetes(f"{what}@{api.url}", account).provide(wanted(2))


async def test_a_command_is_told_job_and_number(tmp_path: Path) -> None:
    out = tmp_path / "out"
    script = tmp_path / "more nodes.sh"
    script.write_text(
        f"""#!/bin/sh
        echo "$1 $2 ($REKNIT_NODES_THERE)" >> {out}
        [ "$2" -lt 9 ] || {{ echo full >&2; exit 3; }}
        """
    )
    script.chmod(0o755)
    provider = Command(f"'{script}'")
    assert await provider.provide(wanted(3, "a", "b")) == ()
    assert out.read_text() == "digits 3 (a b)\n"
    with pytest.raises(OSError, match="ended with 3: full"):
        await provider.provide(wanted(9))


async def test_a_command_is_over_though_the_node_that_it_has_started_goes_on(tmp_path: Path) -> None:
    node = tmp_path / "node"
    script = tmp_path / "start.sh"
    script.write_text(f"#!/bin/sh\nsleep 60 &\necho $! > {node}\n")
    script.chmod(0o755)
    try:
        async with asyncio.timeout(50):
            assert await Command(str(script)).provide(wanted(2)) == ()
        assert Path(f"/proc/{node.read_text().strip()}").exists()
    finally:
        os.kill(int(node.read_text()), signal.SIGKILL)


async def test_local_nodes_are_started_and_those_too_many_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[str] = []

    class Living:
        def poll(self) -> None:
            return None

    def start(_wanted: Wanted, node: str) -> Living:
        started.append(node)
        return Living()

    monkeypatch.setattr(local, "start", start)
    provider = Local()
    assert await provider.provide(wanted(3, "box")) == ()
    assert started == ["local-1", "local-2"]
    assert await provider.provide(wanted(3, "box", "local-2")) == ()
    assert started == ["local-1", "local-2", "local-1"]
    there = ("box", "local-1", "local-2", "local-10")
    assert await provider.provide(wanted(2, *there)) == ("local-10", "local-2")
    assert await provider.provide(wanted(1, "box", "other")) == (), "what others have started is theirs"


def test_a_local_node_is_started_as_a_person_would() -> None:
    words = command(wanted(2), "local-1")
    flags = ["--job", "digits", "--node", "local-1", "--nnodes", "1:4", "--nproc-per-node", "2", "--run-id", "r1"]
    assert words[words.index("run") + 1 :] == [*flags, "/w/train.py", "--lr", "1"]
    module = JobSubmitted(run="r1", script="pack.train")
    assert command(wanted(2, spec=module), "local-1")[-2:] == ["-m", "pack.train"]


@pytest.mark.parametrize(
    "text",
    [
        *("cloud", "local:x", "command:", "command: ", "command:'more nodes"),
        *("kubernetes:digits", "kubernetes:pod/x", "kubernetes:job/x@127.0.0.1:8001"),
    ],
)
def test_a_provider_that_there_is_not(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    with pytest.raises(UsageError):
        provider_of(text)


def test_outside_of_kubernetes_its_address_must_be_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(UsageError, match="does not run in a pod"):
        provider_of("kubernetes:job/digits")
    assert isinstance(provider_of("kubernetes:job/digits@http://127.0.0.1:8001"), Kubernetes)
    assert provider_of("") is None
