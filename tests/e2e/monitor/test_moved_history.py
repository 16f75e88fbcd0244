"""A job's incidents, alerts, retention and lease results outlive the nodes of its control plane."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from harness.checkpoints import carried_files, readable_checkpoints, stored_incidents
from harness.sandbox import WITH_TORCH, WITHOUT_TORCH, Sandbox
from harness.spot_job import SpotJob
from support.servers.collector import collector
from support.servers.webhook_receiver import receiving

PASSWORD = "hunter2-hunter2"
TRAINING = """
import os, sys, time
from pathlib import Path
import torch, reknit

def compute():
    time.sleep(0.1)
    Path("trains-" + os.environ["NODE"]).touch()
    if os.environ["NODE"] == "b" and os.path.exists("raise"):
        os.remove("raise")
        raise ValueError(f"{os.environ['TOKEN']} was rejected by {os.environ['TOKEN']}")

model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
state = reknit.State(model=model, optimizer=optimizer)
if sys.argv[1] == "ring":
    data = torch.utils.data.TensorDataset(torch.ones(240, 8))
    with reknit.join(state) as ring:
        for step in ring.steps(data, micro_batch=4, slots=2, epochs=100_000):
            for (x,) in step:
                compute()
                step.backward(model(x).square().mean())
            optimizer.step()
else:
    torch.distributed.init_process_group("gloo")
    for index in state.loop(range(100_000)):
        compute()
        torch.distributed.barrier()
"""
LEASES = """
import contextlib, os, sys, time
from pathlib import Path
import reknit

def process(name, count):
    work = reknit.lease(name, range(count), tries=1)
    with contextlib.suppress(reknit.errors.ShardsFailed):
        for shard in work:
            while name == "second" and shard[0] >= 10 and not os.path.exists("finish"):
                Path("waits-" + os.environ["NODE"]).touch()
                time.sleep(0.05)
            with open("processed", "a") as file:
                print(name, shard[0], file=file)
            shard.result = shard[0] ** 2
            if (name, shard[0]) == ("first", 9):
                shard.fail(sys.argv[1])
    return work

first, second = process("first", 10), process("second", 20)
print("results", first.results() + second.results())
"""


@pytest.mark.parametrize("mode", ["ring", "restart"])
def test_history_outlives_a_lost_host_and_a_handover(sandbox: Sandbox, mode: str) -> None:
    traces = sandbox.cleanup.enter_context(collector())
    flags = ["--checkpoint-every-seconds=1", "--keep=2", "--max-restarts=5"]
    flags += ["--ring"] if mode == "ring" else []
    job = SpotJob(sandbox, *flags, sandbox.script("train.py", TRAINING), mode)
    webhook = sandbox.cleanup.enter_context(receiving())
    job.variables |= WITH_TORCH | {
        "OTEL_EXPORTER_OTLP_ENDPOINT": traces.url,
        "REKNIT_ALERT_WEBHOOK": webhook.url,
        "TOKEN": PASSWORD,
    }

    def checkpoints() -> set[Path]:
        return {checkpoint.path for checkpoint in readable_checkpoints(job.root, "j")}

    def wait_for_checkpoints() -> None:
        """Wait until retention has deleted all current checkpoints."""
        current = job.wait_for(checkpoints, "a checkpoint")
        job.wait_for(lambda: current.isdisjoint(checkpoints()), "the deletion of checkpoints")

    job.add("a")
    job.wait_for_file("trains-a")
    job.add("b")
    job.wait_for_file("trains-b")
    sandbox.open("raise")
    job.wait_for(lambda: "ValueError" in stored_incidents(job.root, "j"), "the stored failure")
    (sandbox.directory / "trains-b").unlink()
    job.wait_for_file("trains-b")
    wait_for_checkpoints()
    assert PASSWORD not in stored_incidents(job.root, "j")

    follower = job.start_command(
        "laptop", "alerts", "--follow", "--job=j", "--checkpoint-dir=shared"
    )
    follower.until("worker-failed")
    job.kill_node("a")
    follower.until("node a, which ran the control plane, was lost")
    wait_for_checkpoints()
    job.add("c")
    job.wait_for_file("trains-c")
    job.launchers["b"].signal(signal.SIGTERM)
    job.launchers["b"].wait()
    job.launchers["c"].until("taking over the control plane")
    job.wait_for(lambda: 3 in carried_files(job.root, "j", "incidents"), "the third history")
    wait_for_checkpoints()

    report = job.read("c", "report")
    failures = [each for each in report["incidents"] if each["kind"] in ("failure", "node lost")]
    kinds = [(each["kind"], each["node"]) for each in failures]
    assert kinds == [("failure", "b"), ("node lost", "a")], report["incidents"]
    numbers = [each["number"] for each in report["incidents"]]
    assert numbers == list(range(1, len(numbers) + 1))
    assert not report["has_lost_events"]
    assert job.read("c", "status")["world"]["restarts"] == 1

    alerts = [row["event"] for row in job.read("c", "alerts", "--all")]
    losses = [(each["subject"], each["state"]) for each in alerts if each["alert"] == "node-lost"]
    assert losses == [("a", "raised"), ("a", "cleared")]
    names = [span.name for span in traces.spans if span.trace == failures[1]["trace"]]
    assert names.count("incident (node lost)") == names.count("raised node-lost") == 1

    assert job.start_command("c", "stop", "--job=j").wait() == 0
    job.launchers["c"].wait()
    assert "% of " in job.launchers["c"].shown.partition("goodput: ")[2]
    posted = [body for body in webhook.bodies if body["alert"] == "node-lost"]
    assert [(body["subject"], body["state"]) for body in posted] == losses
    assert PASSWORD not in stored_incidents(job.root, "j")
    stored = job.read("laptop", "report", "--checkpoint-dir=shared")
    assert stored["state"] == "stopped"
    assert set(kinds) <= {(each["kind"], each["node"]) for each in stored["incidents"]}
    assert job.start_command("c", "rm", "j", "--yes").wait() == 0
    assert not job.stored("incidents")


def start_leases(sandbox: Sandbox) -> SpotJob:
    """Return a job whose node `a` has stored its first lease, and waits in the second."""
    job = SpotJob(sandbox, "--ring", sandbox.script("work.py", LEASES), PASSWORD)
    job.variables |= WITHOUT_TORCH
    job.add("a")
    job.wait_for_file("waits-a")
    job.wait_for(lambda: b"second" in job.stored("results"), "the stored results")
    return job


def finish_leases(job: SpotJob, node: str) -> list[str]:
    """Check the results, and return the processed shards of the first lease."""
    job.sandbox.open("finish")
    assert job.launchers[node].wait() == 0, job.describe()
    squares = [number**2 for number in range(20)]
    assert f"results {[*squares[:9], None, *squares]}" in job.launchers[node].shown
    assert PASSWORD.encode() not in job.stored("results")
    lines = (job.sandbox.directory / "processed").read_text().splitlines()
    return [line for line in lines if line.startswith("first")]


def test_lease_results_outlive_all_original_nodes(sandbox: Sandbox) -> None:
    job = start_leases(sandbox)
    for old, new in ("ab", "bc"):
        job.add(new)
        job.wait_for_file(f"waits-{new}")
        job.kill_node(old)
        job.launchers[new].until("taking over the control plane")
        job.wait_for(
            lambda node=new: len(job.read(node, "shards", "ls")) == 2, "the restored leases"
        )
    assert len(finish_leases(job, "c")) == 10


def test_new_machines_resume_the_leases_of_lost_ones(sandbox: Sandbox) -> None:
    job = start_leases(sandbox)
    job.kill_node("a")
    sandbox.script("work.py", LEASES + "edited = True\n")
    job.add("b")
    assert job.launchers["b"].wait() != 0
    assert "would mix the results of different inputs" in job.launchers["b"].shown

    job.add("c", "--resume=latest")
    job.wait_for_file("waits-c")
    job.wait_for(
        lambda: b"an error" in carried_files(job.root, "j", "results").get(3, b""), "the retry"
    )
    job.wait_for(
        lambda: b"second" in carried_files(job.root, "j", "results").get(3, b""), "the new code"
    )
    job.kill_node("c")
    job.add("d")
    assert finish_leases(job, "d")[10:] == ["first 9", "first 9"]  # Each run retries that shard.

    job.add("e", "--resume=never")
    assert len(finish_leases(job, "e")) == 22
