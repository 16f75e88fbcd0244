"""Tests for the node providers, which scale a job to a requested number of nodes."""

from __future__ import annotations

import asyncio
import os
import signal
import ssl
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from reknit._utils.errors import UsageError
from reknit.events import JobSubmitted
from reknit.services.monitor import providers
from reknit.services.monitor.autoscaler import ProviderRequest
from reknit.services.monitor.providers import (
    Command,
    Kubernetes,
    LocalProvider,
    create_provider,
    local_command,
)
from support.servers.api_server import TOKEN, ApiServer
from support.servers.webhook_receiver import Webhook, WebhookReceiver

SPEC = JobSubmitted(
    run="r1", script="/w/train.py", args=("--lr", "1"), min_nodes=1, max_nodes=4, nproc_per_node=2
)


def wanted(nodes: int, *existing: str, spec: JobSubmitted = SPEC) -> ProviderRequest:
    return ProviderRequest("digits", nodes, existing, spec)


@pytest.fixture
def api() -> Iterator[ApiServer]:
    with ApiServer().serving() as server:
        yield server


@pytest.fixture
def account(tmp_path: Path) -> Path:
    """A directory with the service account files that Kubernetes mounts into each pod."""
    (tmp_path / "token").write_text(TOKEN)
    (tmp_path / "namespace").write_text("train")
    return tmp_path


async def test_statefulset_is_scaled_through_scale_subresource(
    api: ApiServer, account: Path
) -> None:
    provider = Kubernetes(f"statefulset/{{job}}@{api.url}", account)
    for nodes in (3, 3, 1):
        assert await provider.provide(wanted(nodes, "a")) == ()
        assert api.replicas == nodes


async def test_indexed_job_updates_parallelism_and_completions(
    api: ApiServer, account: Path
) -> None:
    await Kubernetes(f"job/digits@{api.url}", account).provide(wanted(4, "a"))
    assert (api.job["parallelism"], api.job["completions"]) == (4, 4)


@pytest.mark.parametrize(
    ("token", "target", "message"),
    [("wrong", "job/digits", "401"), (TOKEN, "job/other", "not found")],
)
async def test_kubernetes_api_error_is_reported(
    api: ApiServer, account: Path, token: str, target: str, message: str
) -> None:
    (account / "token").write_text(token)
    with pytest.raises(OSError, match=message):
        await Kubernetes(f"{target}@{api.url}", account).provide(wanted(2))


async def test_namespace_is_required_without_a_service_account(
    api: ApiServer, account: Path
) -> None:
    (account / "namespace").unlink()
    with pytest.raises(UsageError, match="namespace of job/digits is unknown"):
        Kubernetes(f"job/digits@{api.url}", account)
    await Kubernetes(f"job/train/digits@{api.url}", account).provide(wanted(4))
    assert api.job["parallelism"] == 4


async def test_api_server_is_reached_without_the_proxy(
    api: ApiServer, account: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with WebhookReceiver() as proxy:
        monkeypatch.setenv("http_proxy", proxy.url.removesuffix("/hook"))
        monkeypatch.setenv("no_proxy", "")
        await Kubernetes(f"job/digits@{api.url}", account).provide(wanted(4))
    assert (proxy.tries, api.job["parallelism"]) == ([], 4)


async def test_authority_of_an_older_cluster_is_accepted(
    account: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The authority lacks the key usage extension, which Python 3.13 requires by default."""
    create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
    for arguments in (
        "-subj /CN=ca -keyout ca.key -out ca.crt",
        (
            "-subj /CN=api -keyout api.key -out api.crt -CA ca.crt -CAkey ca.key "
            "-addext subjectAltName=IP:127.0.0.1"
        ),
    ):
        argv = f"{create} {arguments}".split()
        await asyncio.to_thread(subprocess.run, argv, cwd=account, check=True, capture_output=True)
    default_context = ssl.create_default_context

    def strict_context(**options) -> ssl.SSLContext:
        context = default_context(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict_context)
    monkeypatch.setattr(Webhook.Handler, "do_PATCH", Webhook.Handler.do_POST, raising=False)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(account / "api.crt", account / "api.key")
    with Webhook() as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.handle_request, daemon=True).start()
        provider = Kubernetes(f"statefulset/x@https://127.0.0.1:{server.server_port}", account)
        await provider.provide(wanted(2))
    assert server.bodies == [{"spec": {"replicas": 2}}]


async def test_command_receives_job_and_node_count(tmp_path: Path) -> None:
    out = tmp_path / "out"
    script = tmp_path / "more nodes.sh"
    script.write_text(
        f"""#!/bin/sh
        echo "$1 $2 ($REKNIT_NODES_CURRENT)" >> {out}
        [ "$2" -lt 9 ] || {{ echo full >&2; exit 3; }}
        """
    )
    script.chmod(0o755)
    provider = Command(f"'{script}'")
    assert await provider.provide(wanted(3, "a", "b")) == ()
    assert out.read_text() == "digits 3 (a b)\n"
    with pytest.raises(OSError, match="exited with code 3: full"):
        await provider.provide(wanted(9))


async def test_command_returns_while_its_background_process_runs(tmp_path: Path) -> None:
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


async def test_local_provider_starts_missing_nodes_and_returns_surplus(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started: list[str] = []

    class RunningProcess:
        def poll(self) -> None:
            return None

    def start(_wanted: ProviderRequest, node: str) -> RunningProcess:
        started.append(node)
        return RunningProcess()

    monkeypatch.setattr(providers, "start_local_node", start)
    provider = LocalProvider()
    assert await provider.provide(wanted(3, "box")) == ()
    assert started == ["local-1", "local-2"]
    assert await provider.provide(wanted(3, "box", "local-2")) == ()
    assert started == ["local-1", "local-2", "local-1"]
    existing = ("box", "local-1", "local-2", "local-10")
    assert await provider.provide(wanted(2, *existing)) == ("local-10", "local-2")
    assert await provider.provide(wanted(1, "box", "other")) == (), (
        "nodes that the provider did not start must not be removed"
    )


def test_local_node_command_line() -> None:
    argv = local_command(wanted(2), "local-1")
    flags = [
        "--job",
        "digits",
        "--node",
        "local-1",
        "--ring",
        "--nnodes",
        "1:4",
        "--nproc-per-node",
        "2",
        "--run-id",
        "r1",
    ]
    assert argv[argv.index("run") + 1 :] == [*flags, "/w/train.py", "--lr", "1"]
    module = JobSubmitted(run="r1", script="pack.train")
    assert local_command(wanted(2, spec=module), "local-1")[-2:] == ["-m", "pack.train"]


@pytest.mark.parametrize(
    "text",
    [
        *("cloud", "local:x", "command:", "command: ", "command:'more nodes"),
        *("kubernetes:digits", "kubernetes:pod/x", "kubernetes:job/x@127.0.0.1:8001"),
    ],
)
def test_invalid_provider_is_rejected(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    with pytest.raises(UsageError):
        create_provider(text)


def test_kubernetes_provider_requires_address_outside_pod(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(UsageError, match="not running in a pod"):
        create_provider("kubernetes:job/digits")
    assert isinstance(create_provider("kubernetes:job/a/digits@http://127.0.0.1:8001"), Kubernetes)
    assert create_provider("") is None
