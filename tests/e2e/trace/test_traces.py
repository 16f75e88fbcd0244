"""The traces that real jobs export to an OTLP collector."""

from __future__ import annotations

import dataclasses
import os
import signal
from itertools import groupby

import pytest

from harness.job import Job
from harness.sandbox import WITHOUT_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.runs.probes import GATED_RING, members
from support.servers.collector import Collector, Span, collector, moved

SCRIPT = """
import time
import torch
from torch.utils.data import TensorDataset
import reknit

torch.manual_seed(0)
data = TensorDataset(torch.randn(240, 8), torch.randn(240, 1))
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=4, slots=6, epochs=100_000, seed=0):
        for x, y in step:
            time.sleep(0.02)  # Makes it likely that a kill interrupts a micro-batch.
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
"""
RESTART_SCRIPT = """
import os, signal, time
import torch
import reknit

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
state = reknit.State(model=torch.nn.Linear(8, 1))
for step in state.loop(range(100_000)):
    time.sleep(0.02)
    if step == 30 and os.environ["RANK"] == os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
"""
FAILURE = "incident (failure)"
WORKERS = {"a-0", "a-1", "b-0", "b-1"}


@dataclasses.dataclass
class TracedJob:
    collector: Collector
    victim: str
    death: list[Span]
    join: list[Span]


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> TracedJob:
    """Four workers train on two hosts, one is killed and replaced, and the job is stopped."""
    with collector() as traces, Sandbox(tmp_path_factory.mktemp("traced")) as sandbox:
        sandbox.script("train.py", SCRIPT)
        job = Job(sandbox, "t")
        for node in "ab":
            variables = {
                "OTEL_EXPORTER_OTLP_ENDPOINT": traces.url,
                "OTEL_EXPORTER_OTLP_COMPRESSION": "gzip",
                "OTEL_RESOURCE_ATTRIBUTES": f"host.id=host-{node},ip=10.0.0.{ord(node)}",
            }
            flags = "--ring", "--nnodes=2", "--nproc-per-node=2"
            job.launch(*flags, "train.py", node=node, variables=variables)
        run = job.launchers["a"]
        wait_for_trace(traces, run, "node.started", first_commits=4)
        victim = kill_last_worker(sandbox)
        wait_for_trace(traces, run, FAILURE, first_commits=3 + 4)
        wait_for_trace(traces, run, "worker.started", first_commits=1)
        job.wait_for(lambda: complete_steps(traces), "a traced step")
        job.stop()
    death = trace_of(traces, FAILURE)
    join = trace_of(traces, "worker.started")
    return TracedJob(traces, victim, death, join)


def test_death_is_one_trace_with_the_survivors_and_the_replacement(job: TracedJob) -> None:
    (root,) = (s for s in job.death if not s.parent)
    assert job.victim in root.error
    (exited,) = (s for s in job.death if s.name == "killed by SIGKILL")
    assert exited.service == f"worker {job.victim}"
    for name, workers in {
        "connect the ring": WORKERS - {job.victim},
        "sync the state": {job.victim},
        "commit a step": WORKERS,
    }.items():
        assert {s.instance for s in job.death if s.name == name} == workers, describe(job.death)
    commit = next(s for s in job.death if s.name == "commit a step")
    recomputed = [s for s in job.death if s.name == "recompute a slot"]
    assert (
        len({s.attributes["reknit.slot"] for s in recomputed})
        == commit.attributes["reknit.computed_again"]
    )
    assert {s.attributes["reknit.step"] for s in recomputed} <= {commit.attributes["reknit.step"]}


def test_join_is_one_trace_from_process_start_to_first_commit(job: TracedJob) -> None:
    phases = ["start the process", "set up", "join the ring", "commit a step"]
    assert [s.name for s in job.join if s.instance == job.victim] == phases, describe(job.join)
    assert not [s for s in job.join if s.error], describe(job.join)


def test_each_incident_has_one_root_and_no_other_traces_are_exported(job: TracedJob) -> None:
    assert not job.collector.refused
    roots = []
    for spans in incidents(job.collector):
        assert len({s.span for s in spans}) == len(spans), describe(spans)
        (root,) = (s for s in spans if not s.parent)
        assert len(spans) > 1, describe(spans)
        assert {s.parent for s in spans} <= {"", root.span}, describe(spans)
        assert root.service == "reknit"
        if root.name != FAILURE:  # The monitor estimates the end of the last step before it.
            assert min(spans, key=lambda s: s.start) is root, describe(spans)
        roots.append(root.name)
    # At the end, the first worker that leaves can cause another membership change.
    expected = ["checkpoint", FAILURE, "node.started", "node.started", "worker.started"]
    assert sorted(name for name in roots if name != "worker.left") == expected


def test_step_trace_has_the_phases_of_all_workers(job: TracedJob) -> None:
    for spans in complete_steps(job.collector):
        (root,) = (s for s in spans if not s.parent)
        assert {s.parent for s in spans} == {"", root.span}, describe(spans)
        assert {s.attributes["reknit.slot"] for s in spans if s.name == "step.backward"} == set(
            range(6)
        )
        for instance in {s.instance for s in spans}:
            phases = [
                s.name.removeprefix("step.") for s in spans if s.instance == instance and s.parent
            ]
            slots = ["data", "forward", "backward"] * phases.count("data")
            assert phases == ["script", *slots, "reduce"], describe(spans)


def test_spans_identify_their_job_and_process(job: TracedJob) -> None:
    spans = job.collector.spans
    for span in spans:
        assert {"host.id", "host.name", "host.ip", "ip", "service.version"} <= set(span.resource)
        assert (span.resource["reknit.job"], span.resource["service.namespace"]) == ("t", "reknit")
    services = {"membership", "shards", "checkpoint", "monitor"}
    assert {s.instance for s in spans} == {*WORKERS, "a", "b", *services}
    assert {s.resource["reknit.node"] for s in spans if s.name == "set up"} == {"a", "b"}


def test_viewer_does_not_mistake_synchronized_hosts_for_skewed(job: TracedJob) -> None:
    """If configured to, Jaeger moves a span from another host into its parent's interval.

    That affects the trace of a failure, because the replacement arrives after the outage.
    """
    assert {s.host for s in job.collector.spans} == {"host-a", "host-b"}
    for spans in incidents(job.collector):
        if count(spans, FAILURE):
            continue
        assert not moved(spans, lambda s: s.host), describe(spans)
        assert not moved(spans, lambda s: s.old_host), describe(spans)


def test_restart_is_one_trace_of_the_agent_and_the_services(sandbox: Sandbox) -> None:
    expected = {
        ("worker a-0", "killed by SIGKILL"),
        ("node a", "start ranks"),
        ("reknit-membership", "stop all ranks"),
        ("reknit-membership", "find root cause"),
        ("reknit-membership", "start new attempt"),
        ("reknit-checkpoint", "clean up checkpoints"),
        ("reknit", FAILURE),
    }
    with collector() as traces:
        job = Job(sandbox, "t")
        script = sandbox.script("train.py", RESTART_SCRIPT)
        variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": traces.url}
        flags = "--nproc-per-node=2", "--checkpoint-every-steps=20"
        job.launch(*flags, script, node="a", variables=variables)
        job.wait_for(lambda: count(trace_of(traces, FAILURE), "clean up checkpoints"), "a cleanup")
        job.stop()
    (incident,) = (one for one in job.json("report")["incidents"] if one["kind"] == "failure")
    spans = [s for s in traces.spans if s.trace == incident["trace"]]
    assert {(s.service, s.name) for s in spans} >= expected, describe(traces.spans)
    (root,) = (s for s in spans if not s.parent)
    assert {s.parent for s in spans} == {"", root.span}, describe(spans)
    assert "SIGKILL" in root.error
    for trace in by_trace(traces):
        assert sum(not s.parent for s in trace) == 1, describe(trace)


def test_job_completes_and_warns_once_when_the_collector_port_is_wrong(sandbox: Sandbox) -> None:
    env = sandbox.env | WITHOUT_TORCH | {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:4317"}
    sandbox.open("gate")
    run = sandbox.call(
        "run", "--ring", "--job", "t", str(sandbox.script("s.py", GATED_RING)), env=env
    )
    assert "Traceback" not in run.shown
    assert sum("4317" in line and "4318" in line for line in run.err) == 1


def kill_last_worker(sandbox: Sandbox) -> str:
    *_, victim = members(sandbox, "t").values()
    os.kill(victim["pid"], signal.SIGKILL)
    return victim["worker"]


def trace_of(traces: Collector, root: str) -> list[Span]:
    """Return the spans of the traces with this root, ordered by their start."""
    spans = traces.spans
    ids = {s.trace for s in spans if s.name == root}
    return sorted((s for s in spans if s.trace in ids), key=lambda s: s.start)


def wait_for_trace(traces: Collector, run: Command, root: str, *, first_commits: int) -> None:
    try:
        until(
            lambda: count(trace_of(traces, root), "commit a step") >= first_commits,
            root,
            TIMEOUT,
            every=0.2,
        )
    except AssertionError as error:
        raise AssertionError(f"{error}\n{describe(traces.spans)}\n{run.shown}") from None


def by_trace(traces: Collector) -> list[list[Span]]:
    return [
        list(group)
        for _, group in groupby(sorted(traces.spans, key=lambda s: s.trace), key=lambda s: s.trace)
    ]


def incidents(traces: Collector) -> list[list[Span]]:
    """Return all traces except those of steps."""
    return [spans for spans in by_trace(traces) if not count(spans, "step.reduce")]


def complete_steps(traces: Collector) -> list[list[Span]]:
    """Return the traces of the steps in which all workers took part."""
    return [
        spans
        for spans in by_trace(traces)
        if count(spans, "step") and count(spans, "step.reduce") == len(WORKERS)
    ]


def count(spans: list[Span], name: str) -> int:
    return sum(s.name == name for s in spans)


def describe(spans: list[Span]) -> str:
    return "\n".join(
        f"{s.trace[:6]} {s.start / 1e6:.3f} +{(s.end - s.start) / 1e6:.3f} {s.instance} {s.name} "
        f"{s.error} {s.attributes}"
        for s in sorted(spans, key=lambda s: (s.trace, s.start))
    )
