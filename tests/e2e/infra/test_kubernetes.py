"""Runs infra/kubernetes and the Kubernetes provider against a real control plane."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

from harness.providers import request_pods
from harness.sandbox import Sandbox
from harness.step_log import StepLog
from harness.waiting import until
from support.runs.state_steps import (
    STATE_SCRIPT,
    assert_resumed_exactly,
    repeated_steps,
    wait_for_restart,
)
from support.runs.step_notes import SCRIPT, assert_matches_baseline, wait_until_training_together
from support.servers.kubernetes import JOBS, Kubernetes, cluster, is_ready

pytestmark = pytest.mark.scheduler

INFRA = Path(__file__).parents[3] / "infra"
DEVICE_ERROR = """\
        if (directory / f"broken-{os.environ['JOB_COMPLETION_INDEX']}").exists():
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
"""


@pytest.fixture
def kube(sandbox: Sandbox) -> Iterator[Kubernetes]:
    sandbox.script("train.py", SCRIPT)
    (sandbox.directory / "steps").mkdir()
    with cluster(sandbox) as made:
        made.kubectl("create", "namespace", "reknit")
        passwords = ("--from-literal=password=p1", "--from-literal=system-password=p2")
        made.kubectl("create", "secret", "generic", "reknit-nats", *passwords)
        made.kubectl(
            "create", "secret", "generic", "digits-secret", "--from-literal=secret=5f0c7d1e9a3b48c6"
        )
        yield made


def read_job(manifest: str) -> dict[str, Any]:
    documents = yaml.safe_load_all((INFRA / "kubernetes" / manifest).read_text())
    return next(document for document in documents if document["kind"] == "Job")


def apply_in_ring_mode(kube: Kubernetes, epochs: int, job: dict[str, Any]) -> StepLog:
    args = job["spec"]["template"]["spec"]["containers"][0]["args"]
    args[-2:] = ["--last-call=120", "train.py", "steps", "0.1", str(epochs), "-1"]
    return apply(kube, job)


def apply_in_restart_mode(kube: Kubernetes, manifest: str, pods: int) -> StepLog:
    """Train with `State` on two nodes, with only the edits that the guide describes."""
    update = "        optimizer.step()\n"
    script = STATE_SCRIPT.read_text().replace(update, DEVICE_ERROR + update)
    (kube.directory / "train.py").write_text(script)
    job = read_job(manifest)
    job["spec"] |= {"completions": pods, "parallelism": pods}
    args = job["spec"]["template"]["spec"]["containers"][0]["args"]
    args[-2:] = ["train.py", "steps"]
    if manifest == "workers.yaml":
        args.remove("--ring")
        args[args.index("--nnodes=2:4")] = "--nnodes=2"
    return apply(kube, job)


def apply(kube: Kubernetes, job: dict[str, Any]) -> StepLog:
    """Apply the manifests as `kubectl apply -k infra` does, but with a Job that logs its steps."""
    documents = yaml.safe_load_all(kube.kubectl("kustomize", INFRA))
    kube.kubectl(
        "apply",
        "-f-",
        given=yaml.safe_dump_all([*(d for d in documents if d["kind"] != "Job"), job]),
    )
    return StepLog(kube.directory / "steps")


def complete(kube: Kubernetes) -> None:
    (kube.directory / "steps" / "go").touch()
    assert until(kube.outcome, "the end of the Job", 240, 0.3) == "Complete"


def assert_completes(kube: Kubernetes, notes: StepLog) -> None:
    complete(kube)
    assert_matches_baseline(notes, kube.directory)


def pod_indexes(notes: StepLog, ranks: set[str]) -> set[str]:
    """Return the completion indexes of the pods in which the ranks are running."""
    pids = [notes.latest_by_worker()[rank].pid for rank in ranks]
    return {psutil.Process(pid).environ()["JOB_COMPLETION_INDEX"] for pid in pids}


def running_pod(kube: Kubernetes, index: str) -> dict[str, Any]:
    pods = kube.pods(f"batch.kubernetes.io/job-completion-index={index}")
    return next(pod for pod in pods if pod["status"]["phase"] == "Running")


def wait_for_budget(kube: Kubernetes, healthy: int) -> None:
    condition = f"--for=jsonpath={{.status.currentHealthy}}={healthy}"
    kube.kubectl("wait", condition, "pdb/digits", "--timeout=120s")


@pytest.mark.parametrize("manifest", ["workers.yaml", "standalone.yaml"])
def test_deleted_pod_costs_no_step_in_restart_mode(kube: Kubernetes, manifest: str) -> None:
    notes = apply_in_restart_mode(kube, manifest, pods=2)
    ranks = wait_until_training_together(notes, 2)
    kube.kubectl("delete", "pod", running_pod(kube, "0")["metadata"]["name"])
    wait_for_restart(notes, ranks)
    complete(kube)
    assert_resumed_exactly(notes, 2)
    assert len(repeated_steps(notes, 2)) <= 1  # A resume after a stop repeats one step as a check.


@pytest.mark.parametrize("manifest", ["workers.yaml", "standalone.yaml"])
def test_spare_replaces_a_pod_with_a_lasting_device_error(kube: Kubernetes, manifest: str) -> None:
    notes = apply_in_restart_mode(kube, manifest, pods=3)
    ranks = wait_until_training_together(notes, 2)
    broken, healthy = sorted(pod_indexes(notes, ranks))
    machine = running_pod(kube, broken)["spec"]["nodeName"]
    (kube.directory / "steps" / f"broken-{broken}").touch()
    ranks = wait_for_restart(notes, ranks)
    assert pod_indexes(notes, ranks) == {"0", "1", "2"} - {broken}
    if manifest == "workers.yaml":  # The budget must not count the broken pod as a spare.
        wait_for_budget(kube, healthy=2)
        assert not is_ready(running_pod(kube, broken))
        assert kube.evict(running_pod(kube, healthy)) == 429
    complete(kube)
    assert_resumed_exactly(notes, 2)
    assert not kube.api.get(JOBS).json()["items"][0]["status"].get("failed")
    assert any(machine in log.read_text() for log in kube.directory.glob("pod-*.log"))


def test_spare_permits_one_eviction_in_restart_mode(kube: Kubernetes) -> None:
    notes = apply_in_restart_mode(kube, "workers.yaml", pods=3)
    ranks = wait_until_training_together(notes, 2)
    wait_for_budget(kube, healthy=3)
    first, second = (running_pod(kube, index) for index in pod_indexes(notes, ranks))
    assert (kube.evict(first), kube.evict(second)) == (201, 429)
    wait_for_restart(notes, ranks)
    wait_for_budget(kube, healthy=3)  # The replacement is the new spare.
    complete(kube)
    assert_resumed_exactly(notes, 2)
    assert len(repeated_steps(notes, 2)) <= 1  # A resume after a stop repeats one step as a check.


def test_pods_are_scaled_evicted_within_their_budget_and_replaced(
    kube: Kubernetes, sandbox: Sandbox
) -> None:
    notes = apply_in_ring_mode(kube, 100, read_job("workers.yaml"))
    wait_until_training_together(notes, 4)
    kube.kubectl("apply", "-f", INFRA / "kubernetes" / "scaling.yaml")
    shutil.copy(kube.directory / "certs" / "apiserver.crt", kube.directory / "ca.crt")
    (kube.directory / "namespace").write_text("reknit")

    def scale(what: str, nodes: int, account: str = "monitor") -> None:
        (kube.directory / "token").write_text(kube.kubectl("create", "token", account))
        request_pods(f"{what}@{kube.server}", kube.directory, "digits", nodes)

    with pytest.raises(OSError, match="403"):
        scale("job/{job}", 3, "default")
    scale("statefulset/nats", 1)
    scale("job/{job}", 3)
    wait_until_training_together(notes, 3)
    wait_for_budget(kube, healthy=3)
    first, second, _ = filter(is_ready, kube.pods("app=digits"))
    assert (kube.evict(first), kube.evict(second)) == (201, 429)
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
    job = read_job(manifest)
    job["spec"] |= {"completions": 2, "parallelism": 2}
    (container,) = job["spec"]["template"]["spec"]["containers"]
    if manifest == "standalone.yaml":
        container["args"] = ["--ring", "script", "argument"]
    else:
        container["args"] = [
            argument.replace("--nnodes=2:4", "--nnodes=2") for argument in container["args"]
        ]
    notes, name = apply_in_ring_mode(kube, 100, job), job["metadata"]["name"]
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
    notes = apply_in_ring_mode(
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
