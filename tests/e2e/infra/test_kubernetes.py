"""Runs infra/kubernetes and the Kubernetes provider against a real control plane."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from harness.providers import request_pods
from harness.sandbox import Sandbox
from harness.step_log import StepLog
from harness.waiting import until
from support.runs.step_notes import SCRIPT, assert_matches_baseline, wait_until_training_together
from support.servers.kubernetes import JOBS, SPACE, Kubernetes, cluster, is_ready

pytestmark = pytest.mark.scheduler

INFRA = Path(__file__).parents[3] / "infra"


@pytest.fixture
def kube(sandbox: Sandbox) -> Iterator[Kubernetes]:
    sandbox.script("train.py", SCRIPT)
    (sandbox.directory / "steps").mkdir()
    with cluster(sandbox) as made:
        made.kubectl("create", "namespace", "reknit")
        passwords = ("--from-literal=password=p1", "--from-literal=system-password=p2")
        made.kubectl("create", "secret", "generic", "reknit-nats", *passwords)
        made.kubectl("create", "secret", "generic", "digits-secret", "--from-literal=secret=s")
        yield made


def apply(kube: Kubernetes, epochs: int, job: dict[str, Any] | None = None) -> StepLog:
    """Apply the manifests as `kubectl apply -k infra` does, but with a script that logs its
    steps.
    """
    documents = list(yaml.safe_load_all(kube.kubectl("kustomize", INFRA)))
    job = job or next(d for d in documents if d["kind"] == "Job")
    args = job["spec"]["template"]["spec"]["containers"][0]["args"]
    args[-2:] = ["--last-call=120", "train.py", "steps", "0.1", str(epochs), "-1"]
    kube.kubectl(
        "apply",
        "-f-",
        given=yaml.safe_dump_all([*(d for d in documents if d["kind"] != "Job"), job]),
    )
    return StepLog(kube.directory / "steps")


def assert_completes(kube: Kubernetes, notes: StepLog) -> None:
    (kube.directory / "steps" / "go").touch()
    assert until(kube.outcome, "the end of the Job", 240, 0.3) == "Complete"
    assert_matches_baseline(notes, kube.directory)


def test_pods_are_scaled_evicted_within_their_budget_and_replaced(
    kube: Kubernetes, sandbox: Sandbox
) -> None:
    notes = apply(kube, 100)
    wait_until_training_together(notes, 4)
    kube.kubectl("apply", "-f", INFRA / "kubernetes" / "scaling.yaml")
    shutil.copy(kube.directory / "certs" / "apiserver.crt", kube.directory / "ca.crt")
    (kube.directory / "namespace").write_text("reknit")

    def scale(what: str, nodes: int, account: str = "monitor") -> None:
        (kube.directory / "token").write_text(kube.kubectl("create", "token", account))
        request_pods(f"{what}@{kube.server}", kube.directory, "digits", nodes)

    def evict(pod: dict[str, Any]) -> int:
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod["metadata"]["name"]},
        }
        return kube.api.post(
            f"{SPACE}/pods/{pod['metadata']['name']}/eviction", json=eviction
        ).status_code

    with pytest.raises(OSError, match="403"):
        scale("job/{job}", 3, "default")
    scale("statefulset/nats", 1)
    scale("job/{job}", 3)
    wait_until_training_together(notes, 3)
    kube.kubectl(
        "wait", "--for=jsonpath={.status.currentHealthy}=3", "pdb/digits", "--timeout=120s"
    )
    first, second, _ = filter(is_ready, kube.pods("app=digits"))
    assert (evict(first), evict(second)) == (201, 429)
    wait_until_training_together(notes, 2)
    wait_until_training_together(notes, 3)
    assert not kube.api.get(f"{JOBS}/digits").json()["status"].get("failed"), (
        "an eviction must not count as a failure"
    )
    log = ("--job=digits", f"--nats=nats://reknit:p1@127.0.0.1:{kube.nats}")
    history = sandbox.json("status", "--membership", "--history", *log)
    assert [(world["planned"], len(world["members"])) for world in history[-3:]] == [
        (True, 3),
        (True, 2),
        (True, 3),
    ]
    kube.kubectl("scale", "statefulset/nats", "--replicas=0")
    until(lambda: not kube.pods("app=nats"), "no broker")
    wait_until_training_together(notes, 3)
    assert all(
        kube.answers(f"http://{second['status']['podIP']}:8081/{path}")
        for path in ("livez", "readyz")
    )
    scale("statefulset/nats", 1)
    assert_completes(kube, notes)
    assert sandbox.json("ledger", "verify", *log)["ok"]


@pytest.mark.parametrize("manifest", ["workers.yaml", "standalone.yaml"])
def test_job_survives_the_loss_of_pod_0_and_a_suspension(kube: Kubernetes, manifest: str) -> None:
    documents = yaml.safe_load_all((INFRA / "kubernetes" / manifest).read_text())
    job = next(document for document in documents if document["kind"] == "Job")
    job["spec"] |= {"completions": 2, "parallelism": 2}
    (container,) = job["spec"]["template"]["spec"]["containers"]
    if manifest == "standalone.yaml":
        container["args"] = ["--ring", "script", "argument"]
    else:
        container["args"] = [
            argument.replace("--nnodes=2:4", "--nnodes=2") for argument in container["args"]
        ]
    notes, name = apply(kube, 100, job), job["metadata"]["name"]
    known: set[str] = set()

    def wait_for_new_pod_0() -> tuple[str, str]:
        def running() -> list[dict[str, Any]]:
            pods = kube.pods(f"app={name},batch.kubernetes.io/job-completion-index=0")
            return [
                p
                for p in pods
                if p["status"]["phase"] == "Running" and p["metadata"]["uid"] not in known
            ]

        (pod,) = until(running, "a new pod 0", every=0.3)
        known.add(pod["metadata"]["uid"])
        wait_until_training_together(notes, 2)
        return pod["metadata"]["name"], pod["metadata"]["uid"]

    pod, uid = wait_for_new_pod_0()
    if manifest == "standalone.yaml":  # With workers.yaml, a deletion is the same as an eviction.
        kube.kubectl("delete", "pod", pod)
        _, uid = wait_for_new_pod_0()
    kube.processes[uid].kill()
    wait_for_new_pod_0()
    kube.kubectl("patch", "job", name, "-p", '{"spec": {"suspend": true}}')
    until(
        lambda: all(p["status"]["phase"] != "Running" for p in kube.pods(f"app={name}")),
        "no pods",
        every=0.3,
    )
    reached = max(notes.read(), key=lambda step: step.time)
    kube.kubectl("patch", "job", name, "-p", '{"spec": {"suspend": false}}')
    wait_for_new_pod_0()
    assert min(step.step for step in notes.read() if step.time > reached.time) == reached.step + 1
    assert_completes(kube, notes)


def test_reduction_servers_have_a_lower_priority_than_workers(kube: Kubernetes) -> None:
    kube.over.set()  # The pods need not run.
    kube.kubectl("apply", "-f", INFRA / "kubernetes" / "reduction.yaml")
    pods = until(lambda: kube.pods("app=digits-reduction"), "a server's pod", every=0.3)
    assert pods[0]["spec"]["priority"] < 0


def test_kubeflow_training_runtime_trains(kube: Kubernetes) -> None:
    """Kubeflow's controllers do not run, so the test makes their changes to the template."""
    runtime, train_job = yaml.safe_load_all((INFRA / "kubernetes" / "trainjob.yaml").read_text())
    trainer, spec = (
        train_job["spec"]["trainer"],
        runtime["spec"]["template"]["spec"]["replicatedJobs"][0]["template"]["spec"],
    )
    spec |= {
        "completionMode": "Indexed",
        "completions": trainer["numNodes"],
        "parallelism": trainer["numNodes"],
    }
    spec["template"]["metadata"] = {
        "labels": {"jobset.sigs.k8s.io/jobset-name": train_job["metadata"]["name"]}
    }
    (container,) = spec["template"]["spec"]["containers"]
    variables = {
        "NNODES": trainer["numNodes"],
        "NPROC_PER_NODE": 2,
        "MASTER_ADDR": "nowhere",
        "MASTER_PORT": 29500,
    }
    index = {
        "fieldRef": {"fieldPath": "metadata.labels['batch.kubernetes.io/job-completion-index']"}
    }
    container["env"] += [
        {"name": f"PET_{name}", "value": str(value)} for name, value in variables.items()
    ]
    container["env"] += [{"name": "PET_NODE_RANK", "valueFrom": index}]
    container["args"] = trainer["args"]
    notes = apply(
        kube,
        10,
        {"apiVersion": "batch/v1", "kind": "Job", "metadata": train_job["metadata"], "spec": spec},
    )
    assert wait_until_training_together(notes, 4) == {
        "node-0-0",
        "node-0-1",
        "node-1-0",
        "node-1-1",
    }
    assert_completes(kube, notes)
