"""What an agent remembers of a lost log, and what it puts on another one."""

from __future__ import annotations

from reknit.events import (
    Event,
    JobFinished,
    JobScaled,
    JobSubmitted,
    WorkerCaughtUp,
    WorkerExited,
    WorldChanged,
    kind_of,
)
from reknit.worker.agent.decision.broker_outage import EventCache, missing_events, remember
from support.services.history import member, registered, world
from support.services.watched import TERMS

SPEC = JobSubmitted(run="r1", script="t.py")
LOG: list[Event] = [
    SPEC,
    registered("a-0", TERMS),
    registered("b-0", TERMS),
    world(1, member("a-0"), member("b-0")),
    JobScaled(workers=3),
    registered("c-0", TERMS),
    world(2, member("a-0"), member("b-0"), member("c-0")),
    JobScaled(workers=4),
]


def known(*events: Event) -> EventCache:
    found = EventCache("r1")
    for event in events:
        found = remember(found, event)
    return found


def test_an_empty_log_gets_the_run_its_newest_world_and_who_is_in_it() -> None:
    told = missing_events(known(*LOG), [])
    assert told[:3] == (SPEC, JobScaled(workers=4), LOG[6])
    assert [kind_of(e) for e in told[3:]] == ["worker.registered", "worker.caught_up"] * 3
    assert missing_events(known(*LOG), told) == (), "said once"


def test_who_ended_while_the_log_was_away_has_ended() -> None:
    exited = WorkerExited(worker="b-0", incarnation=1, node="b", pid=1001, code=-9)
    told = missing_events(known(*LOG, exited), [exited])
    at = told.index(exited)
    assert isinstance(told[at - 1], WorkerCaughtUp)
    assert told[at - 1].worker == "b-0"


def test_another_run_that_began_on_the_empty_log_gives_way() -> None:
    other = JobSubmitted(run="r2", script="t.py")
    told = missing_events(known(*LOG), [other])
    assert isinstance(told[0], JobFinished)
    assert (told[0].run, told[0].outcome, told[1]) == ("r2", "stopped", SPEC)
    assert not any(isinstance(e, JobFinished) for e in missing_events(known(*LOG), [other, told[0]]))


def test_an_older_log_gets_the_world_that_is_newer() -> None:
    told = missing_events(known(*LOG), LOG[:4])
    assert isinstance(told[0], WorldChanged)
    assert told[0].generation == 2


def test_a_run_that_is_over_or_was_never_begun_is_not_put_back() -> None:
    assert missing_events(known(*LOG, JobFinished(run="r1", outcome="completed")), []) == ()
    assert missing_events(known(SPEC), []) == ()
