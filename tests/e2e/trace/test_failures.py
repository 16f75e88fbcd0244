"""The rows of a failure's trace name the culprit, the cause, the decisions and the recovery."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import Any

import pytest

from harness.job import Job
from harness.sandbox import Sandbox
from support.servers.browser import chromium, needs_chromium
from support.servers.collector import Span, collector
from support.servers.jaeger import Jaeger, needs_jaeger

Rows = set[tuple[str, str]]  # The service and the name of each span.

SCRIPT = """
import os, sys, time
from pathlib import Path
import torch
from torch.utils.data import TensorDataset
import reknit

def compute(step):
    time.sleep(0.05)
    if step >= 25:
        Path("trains").touch()
    if os.environ["NODE"] == "c" and os.path.exists("raise"):
        os.remove("raise")
        raise ValueError("bad batch")

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if sys.argv[1] == "ring":
    data = TensorDataset(torch.randn(240, 8), torch.randn(240, 1))
    with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
        for index, step in enumerate(ring.steps(data, micro_batch=4, slots=6, epochs=100_000)):
            for x, y in step:
                compute(index)
                step.backward(torch.nn.functional.mse_loss(model(x), y))
            optimizer.step()
else:
    torch.distributed.init_process_group("gloo")
    state = reknit.State(model=model, optimizer=optimizer)
    for index in state.loop(range(100_000)):
        compute(index)
        torch.distributed.barrier()
"""
CULPRITS = {
    "kill": ("worker c-0", "killed by SIGKILL"),
    "exception": ("worker c-0", "raised an exception"),
    "node": ("node c", "lost"),
}
RECOVERIES = {
    "ring": {
        ("reknit-membership", "evict workers"),
        ("reknit-shards", "assign slots"),
        ("reknit-membership", "admit replacement"),
        ("worker c-0", "start up"),
        ("worker c-0", "sync the state"),
        *((f"worker {node}-0", "connect the ring") for node in "ab"),
        *((f"worker {node}-0", "commit a step") for node in "abc"),
    },
    "restart": {
        ("reknit-membership", "stop all ranks"),
        ("reknit-membership", "find root cause"),
        ("reknit-membership", "start new attempt"),
        ("node a", "stop ranks"),
        *((f"node {node}", "start ranks") for node in "abc"),
        ("all workers", "setup"),
    },
}


def fail_and_recover(
    sandbox: Sandbox, mode: str, fault: str, url: str, rows: Callable[[], Rows]
) -> Job:
    """Cause a fault on node c of three, and wait until `rows` show the whole incident."""
    job = Job(sandbox, "t")
    job.variables["OTEL_EXPORTER_OTLP_ENDPOINT"] = url
    job.up()
    script = sandbox.script("train.py", SCRIPT)
    flags = ["--ring", "--nnodes=2:3", "--last-call=600"] if mode == "ring" else ["--nnodes=3"]

    def launch(node: str) -> None:
        job.launch(*flags, "--nproc-per-node=1", script, mode, node=node, variables={"NODE": node})

    def wait_for(*expected: tuple[str, str]) -> None:
        job.wait_for(lambda: rows() >= set(expected), f"the rows {expected}", every=0.5)

    for node in "abc":
        launch(node)
    job.wait_for((sandbox.directory / "trains").exists, "training")
    if fault == "kill":
        (victim,) = (each for each in job.worlds()[-1]["members"] if each["node"] == "c")
        os.kill(victim["pid"], signal.SIGKILL)
    elif fault == "exception":
        sandbox.open("raise")
    else:
        job.kill_node("c")
        # The trace explains the failure even if the node never returns.
        wait_for(CULPRITS[fault], ("reknit-monitor", "raised node-lost"))
        launch("c")
    wait_for(CULPRITS[fault], *RECOVERIES[mode])
    job.wait_for(lambda: "reknit" in dict(rows()), "the root")
    return job


@pytest.mark.parametrize("fault", CULPRITS)
@pytest.mark.parametrize("mode", RECOVERIES)
def test_documented_search_finds_one_trace_that_explains_the_failure(
    sandbox: Sandbox, mode: str, fault: str
) -> None:
    traces = sandbox.cleanup.enter_context(collector())

    def search() -> list[Span]:
        spans = traces.spans
        found = {span.trace for span in spans if span.service == "reknit-membership" and span.error}
        return sorted((span for span in spans if span.trace in found), key=lambda span: span.start)

    job = fail_and_recover(
        sandbox, mode, fault, traces.url, lambda: {(span.service, span.name) for span in search()}
    )
    spans = search()
    (root,) = (span for span in spans if not span.parent)
    assert {span.parent for span in spans} == {"", root.span}
    (incident,) = (each for each in job.json("report")["incidents"] if each["trace"] == root.trace)
    assert (root.name, root.error) == (f"incident ({incident['kind']})", incident["cause"])

    culprit = next(span for span in spans if (span.service, span.name) == CULPRITS[fault])
    assert culprit.error
    resumed = "connect the ring" if mode == "ring" else "start ranks"
    assert root.start < next(span.start for span in spans if span.name == resumed) < root.end
    decisions = {span.name.split()[0] for span in spans if span.service == "reknit-monitor"}
    assert decisions <= {"raised", "cleared"}


@needs_jaeger
@needs_chromium
def test_jaeger_shows_the_story_without_a_click(sandbox: Sandbox) -> None:
    """`make trace-screenshot` copies this test's screenshot into the quickstart."""
    jaeger = Jaeger(sandbox)

    def search() -> list[dict[str, Any]]:
        return jaeger.search("reknit-membership", error="true")

    def rows() -> Rows:
        return {
            (trace["processes"][span["processID"]]["serviceName"], span["operationName"])
            for trace in search()
            for span in trace["spans"]
        }

    fail_and_recover(sandbox, "ring", "kill", jaeger.url, rows).stop()
    (trace,) = search()
    with chromium() as driver:
        shown = [tuple(row) for row in jaeger.show(driver, trace, "trace")]
    assert shown[0] == ("reknit", "incident (failure)")
    assert set(shown) >= {CULPRITS["kill"], *RECOVERIES["ring"]}
