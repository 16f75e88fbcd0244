"""Real runs feed a collector: a death is one trace, a join is one, a step now and then; and nothing else is any."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Callable
from itertools import groupby

import pytest

from support.agents import until
from support.launchers import REKNIT, Command, Place
from support.servers.collector import Collector, Span, moved

SCRIPT = """
import time
import torch
from torch.utils.data import TensorDataset
import reknit

torch.manual_seed(0)
data = TensorDataset(torch.randn(240, 8), torch.randn(240, 1))
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with reknit.join() as ring:
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(data, micro_batch=4, slots=6, epochs=EPOCHS, seed=0):
        for x, y in step:
            time.sleep(0.01)  # most of the time a kill then meets a slot in work
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
"""
NEW_WORLD = {"membership.verdict", "shards.plan", "ring.link", "ring.roll_call", "ring.first_commit"}
EXIT = "agent.worker_exited"


def test_a_kill_and_a_join_are_one_trace_each(place: Place, traces: Collector) -> None:
    script = place.script("train.py", SCRIPT.replace("EPOCHS", "10000"))
    env = place.env | {"OTEL_EXPORTER_OTLP_ENDPOINT": traces.url, "OTEL_EXPORTER_OTLP_COMPRESSION": "gzip"}
    run = place.start("run", "--job", "told", "--nproc-per-node", "3", "--node", "n", str(script), env=env)
    until(lambda: names(traces, "node.started") >= NEW_WORLD, f"the first commit\n{run.shown}", 60.0)
    victim = kill_one(place, "told")
    death = story(traces, run, "worker.died", lambda s: count(s, "ring.first_commit") == 2 and count(s, EXIT) == 1)
    join = story(traces, run, "worker.started", lambda s: count(s, "ring.first_commit") == 3)
    run.signal(signal.SIGINT)
    assert run.wait(60.0) == 130, run.shown

    # the death: an error, by whom it concerns, to the survivors' first commit
    (root,) = (s for s in death if not s.parent)
    assert root.error.startswith(f"{victim} died")
    (exited,) = (s for s in death if s.name == EXIT)
    assert "SIGKILL" in exited.error
    assert exited.attributes["reknit.worker"] == victim
    survivors = {"n-0", "n-1", "n-2"} - {victim}
    for name in ("ring.link", "ring.roll_call", "ring.first_commit"):
        assert {s.instance for s in death if s.name == name} == survivors, told(death)
    committed = next(s for s in death if s.name == "ring.first_commit")
    again = [s for s in death if s.name == "step.recompute"]
    assert len({s.attributes["reknit.slot"] for s in again}) == committed.attributes["reknit.computed_again"]
    assert {s.attributes["reknit.step"] for s in again} <= {committed.attributes["reknit.step"]}

    # the join: from the process's start through imports and state to its first commit, in this order
    mine = [s.name for s in join if s.instance == victim]
    way = ["worker.start", "worker.prepare", "worker.learn", "worker.catch_up", "ring.link", "ring.roll_call"]
    assert mine == [*way, "ring.first_commit"], told(join)
    assert not [s for s in join if s.error], told(join)

    # everything: one root a trace, no parent that is missing, no trace for an epoch's end, all of it placed
    assert not traces.refused
    roots = []
    for spans in by_trace(traces):
        if any(s.name == "step.reduce" for s in spans):
            continue
        ids = {s.span for s in spans}
        assert len(ids) == len(spans), told(spans)
        (root,) = (s for s in spans if not s.parent)
        assert {s.parent for s in spans} <= {"", root.span}, told(spans)
        assert len(spans) > 1, told(spans)
        assert min(spans, key=lambda s: s.start) is root, told(spans)
        assert not moved(spans, lambda s: s.host)
        assert not moved(spans, lambda s: s.old_host)
        roots.append(root.name)
    # who goes first at the end may still change the world of the others, and then that is told as well
    told_of = [name for name in roots if name != "worker.left"]
    assert sorted(told_of) == ["checkpoint.asked", "node.started", "ranks.started", "worker.died", "worker.started"]

    # a step: who did what in it, all workers in one trace; the next one was told after the join
    steps = [spans for spans in by_trace(traces) if any(s.name == "step" for s in spans)]
    whole = [spans for spans in steps if count(spans, "step.reduce") == 3]
    assert whole, [told(spans) for spans in steps]
    for spans in whole:
        (root,) = (s for s in spans if not s.parent)
        assert {s.parent for s in spans} == {"", root.span}, told(spans)
        assert {s.attributes["reknit.slot"] for s in spans if s.name == "step.backward"} == set(range(6))
        for instance in {s.instance for s in spans}:
            mine = [s.name.removeprefix("step.") for s in spans if s.instance == instance and s.parent]
            slots = ["data", "forward", "backward"] * mine.count("data")
            assert mine == ["optimizer", "script", *slots, "reduce"], told(spans)
    for span in traces.spans:
        assert {"host.id", "host.name", "host.ip", "ip", "service.version", "reknit.job"} <= set(span.resource)
        assert (span.resource["reknit.job"], span.resource["service.namespace"]) == ("told", "reknit")
    assert {s.instance for s in traces.spans} == {
        "n",
        "n-0",
        "n-1",
        "n-2",
        "membership",
        "shards",
        "monitor",
        "checkpoint",
    }
    assert {s.resource["reknit.node"] for s in traces.spans if s.service == "reknit-worker"} == {"n"}

    # the command shows the same stories; a checkpoint that went well only if asked
    drawn = json.loads(
        subprocess.check_output([*REKNIT, "debug", "trace", "--job", "told", "-n", "9", "--json"], env=env)
    )
    sent = {(s.trace, s.name) for s in traces.spans if not s.parent and s.name not in ("checkpoint.asked", "step")}
    assert {(spans[0]["trace"], spans[0]["name"]) for spans in drawn} == sent


@pytest.mark.slow
def test_hosts_whose_clocks_agree_are_not_taken_for_skewed(place: Place, traces: Collector) -> None:
    """Two nodes that say they are two hosts: what follows from a death lies outside of it, and is not moved."""
    script = place.script("train.py", SCRIPT.replace("EPOCHS", "10000"))
    runs = []
    for node in ("a", "b"):
        env = place.env | {
            "OTEL_EXPORTER_OTLP_ENDPOINT": traces.url,
            "OTEL_RESOURCE_ATTRIBUTES": f"host.id=host-{node},ip=10.0.0.{ord(node)}",
        }
        runs.append(
            place.start(
                "run", "--job", "two", "--nnodes", "2", "--nproc-per-node", "2", "--node", node, str(script), env=env
            )
        )
    until(lambda: names(traces, "node.started") >= NEW_WORLD, "the first commit", 60.0)
    kill_one(place, "two")
    story(traces, runs[0], "worker.died", lambda s: count(s, "ring.first_commit") == 3)
    story(traces, runs[0], "worker.started", lambda s: count(s, "ring.first_commit") == 4)
    for run in runs:
        run.signal(signal.SIGINT)
    for run in runs:
        run.wait(60.0)
    assert {s.host for s in traces.spans} == {"host-a", "host-b"}
    for spans in by_trace(traces):
        if any(s.name == "step.reduce" for s in spans):
            continue  # who has a result a moment sooner depends on which thread gets the processor
        assert not moved(spans, lambda s: s.host), told(spans)
        assert not moved(spans, lambda s: s.old_host), told(spans)


@pytest.mark.slow
def test_a_collector_that_is_away_does_not_hold_up_the_run_and_a_wrong_port_is_said_once(place: Place) -> None:
    script = place.script("train.py", SCRIPT.replace("EPOCHS", "1"))
    env = place.env | {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:4317"}
    run = place.call("run", "--job", "alone", str(script), env=env)
    assert "completed" in run.shown
    assert "Traceback" not in run.shown
    assert run.shown.count("http://127.0.0.1:4317 takes gRPC as a rule, and HTTP is sent; use port 4318") == 1


# -------------------------------------------------------------------------------------------------------------- parts


def kill_one(place: Place, job: str) -> str:
    """Kill the ring's last worker; return its name."""
    said = subprocess.run(
        [*REKNIT, "status", "--membership", "--job", job, "--json"], env=place.env, capture_output=True, check=True
    )
    victim = json.loads(said.stdout)["members"][-1]
    os.kill(victim["pid"], signal.SIGKILL)
    return victim["worker"]


def story(traces: Collector, run: Command, root: str, whole: Callable[[list[Span]], bool]) -> list[Span]:
    """Wait for the whole trace with this root; its spans by their start."""

    def found() -> list[Span]:
        spans = traces.spans
        ids = {s.trace for s in spans if s.name == root}
        mine = sorted((s for s in spans if s.trace in ids), key=lambda s: s.start)
        return mine if mine and whole(mine) else []

    try:
        return until(found, root, 60.0)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{told(traces.spans)}\n{run.shown}") from None


def names(traces: Collector, root: str) -> set[str]:
    spans = traces.spans
    ids = {s.trace for s in spans if s.name == root}
    return {s.name for s in spans if s.trace in ids}


def by_trace(traces: Collector) -> list[list[Span]]:
    return [list(group) for _, group in groupby(sorted(traces.spans, key=lambda s: s.trace), key=lambda s: s.trace)]


def count(spans: list[Span], name: str) -> int:
    return sum(s.name == name for s in spans)


def told(spans: list[Span]) -> str:
    return "\n".join(
        f"{s.trace[:6]} {s.start / 1e6:.3f} +{(s.end - s.start) / 1e6:.3f} {s.instance} {s.name} {s.error} "
        f"{s.attributes}"
        for s in sorted(spans, key=lambda s: (s.trace, s.start))
    )
