"""Tests for the dashboard's HTTP API: state patches, charts and authenticated actions."""

from __future__ import annotations

import copy
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.bus.reducer_types import ReducerInput, Tick
from reknit.events import (
    Alert,
    CheckpointFailed,
    DrainRequested,
    Event,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    StepsCommitted,
    WorkerHeartbeat,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.status.cluster import WorkerStatus
from reknit.job.status.model import Status
from reknit.security.dashboard_token import view_token
from reknit.services.monitor.dashboard.access import AccessPolicy
from reknit.services.monitor.dashboard.routes import application, routes
from reknit.services.monitor.dashboard.snapshot import patch, snapshot
from reknit.services.monitor.decide import decide
from reknit.services.monitor.metrics import Sources
from reknit.services.monitor.state import View
from support.services.history import member, registered, world
from support.services.watched import TERMS

POLICY = AccessPolicy("secret", ("here",))
TOKEN = {"Authorization": "Bearer secret"}
VALUES = st.recursive(
    st.integers(0, 3) | st.sampled_from(["", "x"]) | st.lists(st.integers(0, 2), max_size=2),
    lambda children: st.dictionaries(st.sampled_from("abcd"), children, max_size=4),
)


def merged(into: dict[str, Any], updates: dict[str, Any]) -> dict[str, Any]:
    """Apply a patch in the same way as the dashboard's `job_state.js`."""
    for name, value in updates.items():
        if value is None:
            del into[name]
        elif isinstance(value, dict) and isinstance(into.get(name), dict):
            merged(into[name], value)
        else:
            into[name] = value
    return into


@given(
    st.dictionaries(st.sampled_from("abcd"), VALUES),
    st.dictionaries(st.sampled_from("abcd"), VALUES),
)
def test_patch_transforms_old_state_into_new_state(
    before: dict[str, Any], after: dict[str, Any]
) -> None:
    assert merged(copy.deepcopy(before), patch(before, after)) == after
    assert patch(after, after) == {}


def make_view(workers: int = 2) -> View:
    names = [f"n-{i}" for i in range(workers)]
    view = View(Status("j"))
    events: list[Event] = [
        JobSubmitted(run="r1", script="t.py", max_nodes=2, checkpoint_dir="/c"),
        *(registered(name, TERMS) for name in names),
        world(1, *map(member, names)),
        StepsCommitted(
            run="r1", first=0, last=4, generation=1, ranges=split(4, names), slots=4, loss=0.5
        ),
    ]
    for at, event in enumerate(events):
        view.apply(event, ReducerInput("j", event, float(at), broker_time=100.0 + at))
    return view


def with_heartbeats(view: View, step: int, now: float) -> View:
    for name in view.status.workers:
        heartbeat = WorkerHeartbeat(
            worker=name, incarnation=1, generation=1, step=step, committed=step, phase="compute"
        )
        view.apply_heartbeat(heartbeat, now)
    return view


def test_patch_for_one_step_is_independent_of_worker_count() -> None:
    view = with_heartbeats(make_view(50), 10, 20.0)
    before = snapshot(view, 20.0)
    later = with_heartbeats(view, 11, 20.2)
    updates = patch(before, snapshot(later, 20.2))
    assert updates == {"progress": {"committed": 11}}


def test_evaluation_does_not_compare_workers_pairwise(monkeypatch: pytest.MonkeyPatch) -> None:
    """With 1,000 workers, a million comparisons would make the monitor appear to hang."""

    def compared(*_: object) -> bool:
        raise AssertionError("Worker objects must not be compared")

    view = with_heartbeats(make_view(8), 10, 40.0)
    monkeypatch.setattr(WorkerStatus, "__eq__", compared)
    for now in (40.0, 41.0):
        view = decide(view, ReducerInput("j", Tick(), now)).state
    assert view.now == 41.0
    assert len(snapshot(view, 41.0)["workers"]) == 8


def test_events_of_large_job_are_evaluated_in_batches() -> None:
    view = decide(with_heartbeats(make_view(70), 10, 40.0), ReducerInput("j", Tick(), 40.0)).state
    event = CheckpointFailed(checkpoint="c", reason="disk full")
    soon = decide(view, ReducerInput("j", event, 40.01))
    assert (soon.publications, soon.wake, soon.state.now) == ((), 0.1, 40.0)
    events_out = [
        out.event for out in decide(soon.state, ReducerInput("j", Tick(), 40.11)).publications
    ]
    assert "checkpoint-failed" in {event.alert for event in events_out if isinstance(event, Alert)}


@pytest.fixture
def published() -> list[Event]:
    return []


@pytest.fixture
def http(published: list[Event]) -> httpx.AsyncClient:
    view = make_view()

    async def publish(_job: str, event: Event) -> None:
        published.append(event)

    async def output(_service: str, _node: str, worker: bytes, timeout: float) -> bytes:
        return b"output of " + worker

    bus: Any = SimpleNamespace(publish=publish, request_once=output)
    return httpx.AsyncClient(
        transport=httpx.ASGITransport(application(Sources(lambda: {"j": view}, bus), POLICY)),
        base_url="http://here",
    )


async def test_only_static_files_are_served_without_a_token(http: httpx.AsyncClient) -> None:
    public = {"/", "/page/{name:path}", "/metrics", "/livez", "/readyz"}
    for path in {route.path for route in routes(Sources(dict, None))} - public:
        assert (await http.get(path)).status_code == 401, path
    assert (await http.get("/page/%2e%2e/report")).status_code == 404
    assert (await http.get("/", headers={"Host": "evil.example"})).status_code == 403


async def test_actions_require_token_and_same_origin(
    http: httpx.AsyncClient, published: list[Event]
) -> None:
    drain = {"job": "j", "run": "r1", "action": "drain", "target": "n-1"}
    assert (await http.post("/ask", json=drain)).status_code == 401
    assert (
        await http.post("/ask", json=drain, headers={"Authorization": "Bearer other"})
    ).status_code == 401
    assert (
        await http.post("/ask", json=drain, headers=TOKEN | {"Sec-Fetch-Site": "same-site"})
    ).status_code == 401
    assert (await http.get("/ask", headers=TOKEN)).status_code == 405
    assert (await http.get("/output?job=j&worker=n-0")).status_code == 401
    assert published == []
    assert (await http.post("/ask", json=drain, headers=TOKEN)).json() == {
        "message": "Draining n-1."
    }
    await http.post(
        "/ask", json={"job": "j", "run": "r1", "action": "scale", "workers": 3}, headers=TOKEN
    )
    await http.post("/ask", json={"job": "j", "run": "r1", "action": "stop"}, headers=TOKEN)
    assert [type(event) for event in published] == [
        DrainRequested,
        JobScaled,
        JobStopRequested,
    ]
    assert (await http.get("/output?job=j&worker=n-0", headers=TOKEN)).text == "output of n-0"
    assert (await http.get("/output?job=j&worker=../secret", headers=TOKEN)).status_code == 404


async def test_invalid_action_returns_error_with_hint(
    http: httpx.AsyncClient, published: list[Event]
) -> None:
    response = await http.post(
        "/ask", json={"job": "j", "run": "r1", "action": "scale", "workers": 99}, headers=TOKEN
    )
    assert response.status_code == 409
    assert "cannot scale job 'j' to 99 workers" in response.json()["error"]
    assert response.json()["hint"]
    for body in ({"job": "j", "run": "r1", "action": "dance"}, {"action": 5}):
        assert (await http.post("/ask", json=body, headers=TOKEN)).status_code == 409
    assert (
        await http.post("/ask", json={"job": "k", "run": "r1", "action": "stop"}, headers=TOKEN)
    ).status_code == 404
    assert published == []


async def test_charts_are_served_as_columns(http: httpx.AsyncClient) -> None:
    http.headers["Authorization"] = f"Bearer {view_token('secret')}"
    charts = (await http.get("/charts?job=j&most=100")).json()
    assert charts["loss"] == {"time": [104.0], "step": [5], "mean": [0.5]}
    assert charts["workers"]["mean"] == [2.0]
    assert (await http.get("/runs?job=j")).json() == {"r1": charts["loss"]}
    assert (await http.get("/charts?job=j&since=x")).status_code == 400
    assert (await http.get("/charts?job=k")).status_code == 404
    assert (await http.get("/page/../app.py", headers=TOKEN)).status_code == 404


def test_snapshot_awaits_no_worker_when_paused_job_has_no_processes() -> None:
    paused = world(2, status="paused", removed=("n-0", "n-1"), awaiting="a worker")
    view = make_view()
    view.apply(paused, ReducerInput("j", paused, 9.0, broker_time=109.0))
    assert snapshot(view, 9.0)["reason"] == "waiting for a worker"
    stored = snapshot(view, None)
    assert (stored["state"], stored["reason"]) == ("unknown", "")
