"""Kubernetes: another number of pods of a Job or a StatefulSet, a pod a node.

`kubernetes:job/NAME` sets `parallelism` and `completions` of an indexed Job; `kubernetes:statefulset/NAME` the Scale
subresource. `{job}` in the name stands for the job's name. In a pod the API server and the account are those that
Kubernetes gives each pod; elsewhere `@http://127.0.0.1:8001` behind the name is where `kubectl proxy` listens.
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

from reknit.runtime.errors import UsageError

from .provider import Wanted

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT = 15.0
_JOB, _SET = "job", "statefulset"


class Kubernetes:
    """Scales one object for each job."""

    def __init__(self, what: str, account: Path = ACCOUNT) -> None:
        named, _, self._server = what.partition("@")
        self._kind, _, self._name = named.partition("/")
        if self._kind not in (_JOB, _SET) or not self._name:
            raise UsageError(
                f"{what!r} names nothing that can be scaled in Kubernetes",
                hint="kubernetes:job/NAME or kubernetes:statefulset/NAME, where {job} stands for the job's name",
            )
        if self._server and not self._server.startswith(("http://", "https://")):
            raise UsageError(f"{self._server!r} is no address", hint="it must begin with http:// or https://")
        self._account = account
        if not self._server:
            host, port = os.environ.get("KUBERNETES_SERVICE_HOST"), os.environ.get("KUBERNETES_SERVICE_PORT", "443")
            if not host:
                raise UsageError(
                    "this monitor does not run in a pod, so it does not know the API server of Kubernetes",
                    hint="kubectl proxy, and kubernetes:job/NAME@http://127.0.0.1:8001",
                )
            self._server = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"

    async def provide(self, wanted: Wanted) -> tuple[str, ...]:
        """See `Provider`. Kubernetes ends the pods with the highest numbers."""
        await asyncio.to_thread(self._scale, wanted.job, wanted.nodes)
        return ()

    def _scale(self, job: str, nodes: int) -> None:
        name, space = self._name.replace("{job}", job), self._read("namespace") or "default"
        if self._kind == _JOB:
            # of an indexed Job both can be changed, and only together
            path = f"/apis/batch/v1/namespaces/{space}/jobs/{name}"
            self._patch(path, {"spec": {"parallelism": nodes, "completions": nodes}})
        else:
            self._patch(f"/apis/apps/v1/namespaces/{space}/statefulsets/{name}/scale", {"spec": {"replicas": nodes}})

    def _patch(self, path: str, change: dict[str, Any]) -> None:
        headers = {"Content-Type": "application/merge-patch+json", "Accept": "application/json"}
        if token := self._read("token"):  # read each time: it is renewed
            headers["Authorization"] = f"Bearer {token}"
        url = self._server.rstrip("/") + path
        request = urllib.request.Request(url, json.dumps(change).encode(), headers, method="PATCH")  # noqa: S310
        authority = self._account / "ca.crt"
        trust = ssl.create_default_context(cafile=authority if authority.exists() else None)
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT, context=trust) as answer:  # noqa: S310
                answer.read()
        except urllib.error.HTTPError as error:
            raise OSError(f"Kubernetes refuses {path} ({error.code}): {_message(error.read())}") from error
        except HTTPException as error:
            raise OSError(f"{self._server} does not answer as Kubernetes does: {error!r}") from error

    def _read(self, name: str) -> str:
        try:
            return (self._account / name).read_text().strip()
        except OSError:
            return ""


def _message(answer: bytes) -> str:
    try:
        return str(json.loads(answer).get("message", ""))
    except (ValueError, AttributeError):
        return answer[:200].decode(errors="replace")
