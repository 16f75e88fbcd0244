"""What the browser is sent, and what it may ask for: patches, charts, actions with the token."""

from __future__ import annotations

import copy
import itertools
from typing import Any

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import (
    Alert,
    AlertSilenced,
    CheckpointFailed,
    DrainAsked,
    Event,
    JobScaled,
    JobStopAsked,
    JobSubmitted,
    StepsCommitted,
    WorkerHeartbeat,
)
from reknit.sampling.micro_batch_assignment import split
from reknit.service_runner.reducer_types import ReducerInput, Tick
from reknit.services.monitor.dashboard.event_stream import EVERY, JobStream, patch
from reknit.services.monitor.dashboard.routes import Jobs
from reknit.services.monitor.dashboard.server import application
from reknit.services.monitor.dashboard.snapshot import snapshot
from reknit.services.monitor.decide import decide
from reknit.services.monitor.exporter import MetricsCollector
from reknit.services.monitor.state import View, up_to_date, with_event, with_pulse
from reknit.status.status import Status, Worker
from support.services.history import member, registered, world
from support.services.watched import TERMS

TOKEN = {"Authorization": "Bearer secret"}
VALUES = st.recursive(
    st.integers(0, 3) | st.sampled_from(["", "x"]) | st.lists(st.integers(0, 2), max_size=2),
    lambda children: st.dictionaries(st.sampled_from("abcd"), children, max_size=4),
)


def merged(into: dict[str, Any], news: dict[str, Any]) -> dict[str, Any]:
    """As `page/job_state.js` does it."""
    for name, value in news.items():
        if value is None:
            del into[name]
        elif isinstance(value, dict) and isinstance(into.get(name), dict):
            merged(into[name], value)
        else:
            into[name] = value
    return into


@given(st.dictionaries(st.sampled_from("abcd"), VALUES), st.dictionaries(st.sampled_from("abcd"), VALUES))
def test_a_patch_makes_the_one_of_the_other(before: dict[str, Any], after: dict[str, Any]) -> None:
    assert merged(copy.deepcopy(before), patch(before, after)) == after
    assert patch(after, after) == {}


def known(workers: int = 2) -> View:
    names = [f"n-{i}" for i in range(workers)]
    view = View(Status("j"))
    events: list[Event] = [
        JobSubmitted(run="r1", script="t.py", max_nodes=2, checkpoint_dir="/c"),
        *(registered(name, TERMS) for name in names),
        world(1, *map(member, names)),
        StepsCommitted(run="r1", first=0, last=4, generation=1, ranges=split(4, names), slots=4, loss=0.5),
    ]
    for at, event in enumerate(events):
        view = with_event(view, event, ReducerInput("j", event, float(at), wall=100.0 + at))
    return view


def beat(view: View, step: int, now: float) -> View:
    for name in view.status.workers:
        pulse = WorkerHeartbeat(worker=name, incarnation=1, generation=1, step=step, committed=step, phase="compute")
        view = with_pulse(view, pulse, now)
    return up_to_date(view)


def test_a_step_of_all_is_a_small_patch_whoever_many_there_are() -> None:
    view = beat(known(50), 10, 20.0)
    later = beat(view, 11, 20.2)
    news = patch(snapshot(view, 20.0), snapshot(later, 20.2))
    assert news == {"progress": {"committed": 11}}


def test_no_look_at_a_job_compares_its_workers_with_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of a thousand that would be a million comparisons, for which the monitor is taken to hang."""

    def compared(*_: object) -> bool:
        raise AssertionError("whole records of workers are compared")

    view = beat(known(8), 10, 40.0)
    monkeypatch.setattr(Worker, "__eq__", compared)
    for now in (40.0, 41.0):
        view = decide(view, ReducerInput("j", Tick(), now)).state
    assert view.looked == 41.0
    assert len(snapshot(view, 41.0)["workers"]) == 8


def test_events_of_a_large_job_that_come_together_are_looked_at_together() -> None:
    view = decide(beat(known(70), 10, 40.0), ReducerInput("j", Tick(), 40.0)).state
    event = CheckpointFailed(checkpoint="c", reason="disk full")
    soon = decide(view, ReducerInput("j", event, 40.01))
    assert (soon.out, soon.wake, soon.state.looked) == ((), 0.1, 40.0)
    asked = [out.event for out in decide(soon.state, ReducerInput("j", Tick(), 40.11)).out]
    assert "checkpoint-failed" in {event.alert for event in asked if isinstance(event, Alert)}


def test_a_browser_that_was_held_up_gets_all_patches_or_the_whole() -> None:
    counter = itertools.count()
    stream = JobStream(lambda: {"n": next(counter)}, dict)
    stream.look(0.0)
    number, (first,) = stream.since(0)
    assert first.startswith("event: whole\n")
    for n in range(1, 4):
        stream.look(n * 10 * EVERY)
    number, news = stream.since(number)
    assert [text.splitlines()[1] for text in news] == [f'data: {{"n": {n}}}' for n in (1, 2, 3)]
    for n in range(4, 40):
        stream.look(n * 10 * EVERY)
    assert [text.splitlines()[0] for text in stream.since(number)[1]] == ["event: whole"]


@pytest.fixture
def told() -> list[Event]:
    return []


@pytest.fixture
def http(told: list[Event]) -> httpx.AsyncClient:
    view = known()

    async def publish(_job: str, event: Event) -> None:
        told.append(event)

    async def output(_view: View, worker: str) -> str:
        return f"{worker} says"

    jobs = Jobs(views=lambda: {"j": view}, clock=lambda: 20.0, token="secret", publish=publish, output=output)
    return httpx.AsyncClient(
        transport=httpx.ASGITransport(application(jobs, MetricsCollector(jobs.views, jobs.clock), lambda: True)),
        base_url="http://here",
    )


async def test_actions_need_the_token_and_come_from_the_page(http: httpx.AsyncClient, told: list[Event]) -> None:
    drain = {"job": "j", "what": "drain", "target": "n-1"}
    assert (await http.post("/ask", json=drain)).status_code == 401
    assert (await http.post("/ask", json=drain, headers={"Authorization": "Bearer other"})).status_code == 401
    assert (await http.post("/ask", json=drain, headers=TOKEN | {"Sec-Fetch-Site": "same-site"})).status_code == 401
    assert (await http.get("/ask", headers=TOKEN)).status_code == 405
    assert (await http.get("/output?job=j&worker=n-0")).status_code == 401
    assert told == []
    assert (await http.post("/ask", json=drain, headers=TOKEN)).json() == {"said": "n-1 is asked to leave"}
    await http.post("/ask", json={"job": "j", "what": "scale", "workers": 3}, headers=TOKEN)
    await http.post("/ask", json={"job": "j", "what": "stop"}, headers=TOKEN)
    hour = {"job": "j", "what": "silence", "alert": "straggler", "target": "n-1", "seconds": 3600}
    await http.post("/ask", json=hour, headers=TOKEN)
    assert [type(event) for event in told] == [DrainAsked, JobScaled, JobStopAsked, AlertSilenced]
    assert (await http.get("/output?job=j&worker=n-0", headers=TOKEN)).text == "n-0 says"
    assert (await http.get("/output?job=j&worker=../secret", headers=TOKEN)).status_code == 404


async def test_what_makes_no_sense_is_told_with_a_hint(http: httpx.AsyncClient, told: list[Event]) -> None:
    answer = await http.post("/ask", json={"job": "j", "what": "scale", "workers": 99}, headers=TOKEN)
    assert answer.status_code == 409
    assert "more than job 'j' has slots" in answer.json()["error"]
    assert answer.json()["hint"]
    for body in ({"job": "j", "what": "dance"}, {"what": 5}):
        assert (await http.post("/ask", json=body, headers=TOKEN)).status_code == 409
    assert (await http.post("/ask", json={"job": "k", "what": "stop"}, headers=TOKEN)).status_code == 404
    assert told == []


async def test_charts_and_changes_as_columns(http: httpx.AsyncClient) -> None:
    charts = (await http.get("/charts?job=j&most=100")).json()
    assert charts["loss"] == {"time": [104.0], "step": [5], "mean": [0.5]}
    assert charts["workers"]["mean"] == [2.0]
    (decided,) = (await http.get("/change?job=j&generation=1")).json()
    assert decided["what"] == "decided"
    assert (await http.get("/runs?job=j")).json() == {"r1": charts["loss"]}
    assert (await http.get("/charts?job=j&since=x")).status_code == 400
    assert (await http.get("/charts?job=k")).status_code == 404
    assert (await http.get("/page/../app.py")).status_code == 404
