"""A node provider that scales a Kubernetes Job or StatefulSet, with one pod per node.

`kubernetes:job/NAME` sets `parallelism` and `completions` of an indexed Job.
`kubernetes:statefulset/NAME` updates the scale subresource. `{job}` in the name is replaced with
the name of the reknit job.

Inside a pod, the provider uses the pod's service account. Elsewhere, run `kubectl proxy` and append
its address to the name, as in `kubernetes:job/NAME@http://127.0.0.1:8001`.
"""

from __future__ import annotations

import asyncio
import json
import os
import ssl
import urllib.error
import urllib.request
from http.client import HTTPException
from pathlib import Path
from typing import Any

from reknit._utils.errors import UsageError

from .provider import ProviderRequest

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT = 15.0
_JOB = "job"
_SET = "statefulset"


class Kubernetes:
    """Scales the Kubernetes Job or StatefulSet that runs the nodes of a reknit job."""

    def __init__(self, spec: str, account: Path = ACCOUNT) -> None:
        resource, _, self._server = spec.partition("@")
        self._kind, _, self._name = resource.partition("/")
        if self._kind not in (_JOB, _SET) or not self._name:
            raise UsageError(
                f"invalid Kubernetes resource {spec!r}",
                hint="use kubernetes:job/NAME or kubernetes:statefulset/NAME; {job} in NAME is "
                "replaced with the job name",
            )
        if self._server and not self._server.startswith(("http://", "https://")):
            raise UsageError(
                f"invalid Kubernetes API address {self._server!r}",
                hint="use an address that starts with http:// or https://",
            )
        self._account = account
        if not self._server:
            host = os.environ.get("KUBERNETES_SERVICE_HOST")
            port = os.environ.get("KUBERNETES_SERVICE_PORT", "443")
            if not host:
                raise UsageError(
                    "cannot find the Kubernetes API server because the monitor is not running in "
                    "a pod",
                    hint="run `kubectl proxy` and use kubernetes:job/NAME@http://127.0.0.1:8001",
                )
            if ":" in host:  # An IPv6 address.
                host = f"[{host}]"
            self._server = f"https://{host}:{port}"

    async def provide(self, request: ProviderRequest) -> tuple[str, ...]:
        """Set the number of pods, and return no nodes for the caller to drain.

        When scaling down, Kubernetes terminates the pods with the highest indexes.
        """
        await asyncio.to_thread(self._scale, request.job, request.nodes)
        return ()

    def _scale(self, job: str, nodes: int) -> None:
        name = self._name.replace("{job}", job)
        namespace = self._read("namespace") or "default"
        if self._kind == _JOB:
            # An indexed Job allows these two fields to change only together.
            path = f"/apis/batch/v1/namespaces/{namespace}/jobs/{name}"
            self._patch(path, {"spec": {"parallelism": nodes, "completions": nodes}})
        else:
            self._patch(
                f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}/scale",
                {"spec": {"replicas": nodes}},
            )

    def _patch(self, path: str, change: dict[str, Any]) -> None:
        headers = {"Content-Type": "application/merge-patch+json", "Accept": "application/json"}
        # Kubernetes rotates the token, so read it for each request.
        if token := self._read("token"):
            headers["Authorization"] = f"Bearer {token}"
        url = self._server.rstrip("/") + path
        body = json.dumps(change).encode()
        request = urllib.request.Request(url, body, headers, method="PATCH")  # noqa: S310
        authority = self._account / "ca.crt"
        ca_file = authority if authority.exists() else None
        context = ssl.create_default_context(cafile=ca_file)
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT, context=context) as response:  # noqa: S310
                response.read()
        except urllib.error.HTTPError as error:
            raise OSError(
                f"Kubernetes rejected the request for {path} ({error.code}): "
                f"{_message(error.read())}"
            ) from error
        except HTTPException as error:
            raise OSError(
                f"invalid response from the Kubernetes API server {self._server}: {error!r}"
            ) from error

    def _read(self, name: str) -> str:
        try:
            return (self._account / name).read_text().strip()
        except OSError:
            return ""


def _message(response: bytes) -> str:
    try:
        return str(json.loads(response).get("message", ""))
    except (ValueError, AttributeError):
        return response[:200].decode(errors="replace")
