"""Runs a real Kubernetes control plane (etcd, API server, controllers) on loopback, with a fake
kubelet.

The fake kubelet runs each pod's container as a process with its own address (127.0.0.x). It
resolves variables, secrets and volumes, runs the readiness probe, terminates deleted pods, and
reports pod status to the API server.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from harness import background
from harness.clusters import free_ports
from harness.control_plane import broker_executable
from harness.sandbox import Sandbox
from harness.waiting import until

SPACE = "/api/v1/namespaces/reknit"
JOBS = "/apis/batch/v1/namespaces/reknit/jobs"
CONTROLLERS = "job,deployment,replicaset,statefulset,disruption,serviceaccount"


class Kubernetes:
    """A local Kubernetes control plane with a fake kubelet. Create it with `cluster`."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.directory, self._env = (
            sandbox.directory,
            sandbox.env | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        )
        self.port, self.nats, self._etcd, self._peer, self._rendezvous = free_ports(5)
        self.server = f"https://127.0.0.1:{self.port}"
        self.api = httpx.Client(
            base_url=self.server,
            verify=False,
            headers={"Authorization": "Bearer t"},
            timeout=60,
            trust_env=False,
        )
        self.processes: dict[str, subprocess.Popen[bytes]] = {}  # Keyed by pod UID.
        self.over = threading.Event()
        self._terminating: set[str] = set()
        self._addresses = (f"127.0.0.{i}" for i in itertools.count(2))

    def start(self) -> None:
        at, etcd = self.directory, f"http://127.0.0.1:{self._etcd}"
        subprocess.run(
            ["openssl", "genrsa", "-out", at / "key", "2048"], check=True, capture_output=True
        )
        (at / "tokens").write_text("t,admin,admin,system:masters\n")
        self.kubectl(
            "config", "set-cluster", "c", f"--server={self.server}", "--insecure-skip-tls-verify"
        )
        self.kubectl("config", "set-credentials", "u", "--token=t")
        self.kubectl("config", "set-context", "c", "--cluster=c", "--user=u", "--namespace=reknit")
        self.kubectl("config", "use-context", "c")
        for command in (
            (
                f"etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} --unsafe-no-fsync"
                f" --listen-peer-urls=http://127.0.0.1:{self._peer}"
            ),
            (
                f"kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 "
                f"--secure-port={self.port} --advertise-address=127.0.0.1 "
                "--endpoint-reconciler-type=none --token-auth-file=tokens "
                "--authorization-mode=RBAC --service-account-key-file=key "
                "--service-account-signing-key-file=key --service-account-issuer=test "
                "--cert-dir=certs"
            ),
        ):
            self._spawn(command.split()[0], command.split(), {})
        until(lambda: self.answers("/readyz"), "the API server", 120)
        flags = [
            "--kubeconfig=kubeconfig",
            "--secure-port=0",
            "--leader-elect=false",
            f"--controllers={CONTROLLERS}",
        ]
        self._spawn("controllers", ["kube-controller-manager", *flags], {})

    def answers(self, url: str) -> bool:
        with contextlib.suppress(httpx.TransportError):
            return self.api.get(url).is_success
        return False

    def kubectl(self, *words: object, given: str = "") -> str:
        command = ["kubectl", "--kubeconfig=kubeconfig", "--cache-dir=cache", *map(str, words)]
        done = subprocess.run(
            command, cwd=self.directory, input=given, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def pods(self, selector: str = "") -> list[dict[str, Any]]:
        return self.api.get(f"{SPACE}/pods", params={"labelSelector": selector}).json()["items"]

    def evict(self, pod: dict[str, Any]) -> int:
        """Request an eviction as `kubectl drain` does, and return the HTTP status."""
        name = pod["metadata"]["name"]
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return self.api.post(f"{SPACE}/pods/{name}/eviction", json=eviction).status_code

    def outcome(self) -> str | None:
        """Return "Complete" or "Failed" if the test's Job has ended.

        Until then, its pods are replaced if they exit.
        """
        for job in self.api.get(JOBS).json()["items"]:
            for condition in job["status"].get("conditions", []):
                if condition["type"] in ("Complete", "Failed") and condition["status"] == "True":
                    return condition["type"]
        return None

    def _spawn(self, name: str, command: list[str], env: dict[str, str]) -> subprocess.Popen[bytes]:
        with (self.directory / f"{name}.log").open("ab") as log:
            command = ["setpriv", "--pdeathsig", "KILL", *command]
            return subprocess.Popen(
                command,
                cwd=self.directory,
                env=self._env | env,
                stdout=log,
                stderr=log,
                start_new_session=True,  # As in a container.
            )

    # The fake kubelet

    def kubelet(self) -> None:
        while not self.over.wait(0.3):
            for pod in self.pods():
                self._sync_pod(pod)

    def _sync_pod(self, pod: dict[str, Any]) -> None:
        meta, (container,) = pod["metadata"], pod["spec"]["containers"]
        url, uid = f"{SPACE}/pods/{meta['name']}", meta["uid"]
        if uid not in self.processes:
            machine = pod["spec"]["nodeName"] = f"machine-{len(self.processes)}"
            self.api.post(
                f"{url}/binding",
                json={"metadata": {"name": meta["name"]}, "target": {"name": machine}},
            )
            pod["status"]["podIP"] = next(self._addresses)
            self.processes[uid] = self._run(pod, container)
        if "deletionTimestamp" in meta and uid not in self._terminating:
            self._terminating.add(uid)
            self.processes[uid].terminate()
        code, address = self.processes[uid].poll(), pod["status"]["podIP"]
        probe = container["readinessProbe"]["httpGet"] if container["name"] == "node" else None
        ready = code is None and (
            not probe or self.answers(f"http://{address}:{probe['port']}{probe['path']}")
        )
        phase = {None: "Running", 0: "Succeeded"}.get(code, "Failed")
        if (phase, ready) != (pod["status"]["phase"], is_ready(pod)):
            status = {
                "phase": phase,
                "podIP": address,
                "conditions": [{"type": "Ready", "status": str(ready)}],
            }
            kind = {"Content-Type": "application/strategic-merge-patch+json"}
            self.api.patch(
                f"{url}/status", content=json.dumps({"status": status}), headers=kind
            ).raise_for_status()
        if code is not None and uid in self._terminating:
            self.api.delete(url, params={"gracePeriodSeconds": 0})

    def _secret(self, name: str) -> dict[str, str]:
        data = self.api.get(f"{SPACE}/secrets/{name}").json()["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def _run(self, pod: dict[str, Any], container: dict[str, Any]) -> subprocess.Popen[bytes]:
        name, address = pod["metadata"]["name"], pod["status"]["podIP"]
        replacements = dict.fromkeys(("nats:4222", "0.0.0.0:4222"), f"127.0.0.1:{self.nats}") | {
            "0.0.0.0": address
        }
        # There is no DNS.
        replacements |= {"standalone-0.standalone": "127.0.0.1", "29500": str(self._rendezvous)}
        env = {"REKNIT_HOME": f"{self._env['REKNIT_HOME']}/{name}"}

        def substitute(text: str) -> str:
            text = re.sub(
                "|".join(map(re.escape, replacements)), lambda found: replacements[found[0]], text
            )
            return re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text)

        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
        for mount in container["volumeMounts"]:
            volume = volumes[mount["name"]]
            directory = self.directory / volume.get("persistentVolumeClaim", {}).get(
                "claimName", f"{name}/{mount['name']}"
            )
            directory.mkdir(parents=True, exist_ok=True)
            files = self._secret(volume["secret"]["secretName"]) if "secret" in volume else {}
            if "configMap" in volume:
                files = self.api.get(f"{SPACE}/configmaps/{volume['configMap']['name']}").json()[
                    "data"
                ]
            for file, text in files.items():
                (directory / file).write_text(substitute(text))
            replacements[mount["mountPath"]] = str(directory)
        fields = {
            f"metadata.labels['{key}']": value for key, value in pod["metadata"]["labels"].items()
        }
        fields |= {"status.podIP": address, "spec.nodeName": pod["spec"]["nodeName"]}
        for entry in container["env"]:
            match entry:
                case {"valueFrom": {"secretKeyRef": {"name": secret, "key": key}}}:
                    env[entry["name"]] = self._secret(secret)[key]
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    env[entry["name"]] = fields[path]
                case _:
                    env[entry["name"]] = substitute(entry["value"])
        command = [*container.get("command", [broker_executable()]), *container.get("args", [])]
        return self._spawn(f"pod-{name}", list(map(substitute, command)), env)


def is_ready(pod: dict[str, Any]) -> bool:
    return any(
        (c["type"], c["status"]) == ("Ready", "True") for c in pod["status"].get("conditions", [])
    )


@contextlib.contextmanager
def cluster(sandbox: Sandbox) -> Iterator[Kubernetes]:
    """Yield a running Kubernetes cluster, or skip the test if the required programs are missing."""
    if not all(
        map(
            shutil.which,
            ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl"),
        )
    ):
        pytest.skip(
            "requires etcd, kubernetes-server, kubernetes-client and openssl (available from "
            "conda-forge)"
        )
    kubernetes = Kubernetes(sandbox)
    kubelet = threading.Thread(target=kubernetes.kubelet)
    try:
        kubernetes.start()
        kubelet.start()
        with background.tracking(kubernetes.outcome):
            yield kubernetes
    finally:
        kubernetes.over.set()
        if kubelet.ident is not None:
            kubelet.join()
        sandbox.clean()
        # pytest shows this output if the test fails.
        for log in sorted(sandbox.directory.glob("*.log")):
            print(f"--- {log.name}\n{log.read_text()[-800:]}")
