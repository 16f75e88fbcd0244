"""What people may ask of a running job, and what they are told if it makes no sense."""

from __future__ import annotations

import dataclasses

import pytest

from reknit.events import AgentJoined, CheckpointRequested, DrainAsked, JobScaled, JobSubmitted, Terms
from reknit.runtime.errors import UsageError
from reknit.status import requests
from reknit.status.reducer import see
from reknit.status.status import Saving, Status
from support.services.history import member, registered, world

TERMS = Terms(slots=4, micro_batch=5, samples=100, epochs=2, seed=1)


def job(*workers: str) -> Status:
    status = Status("j")
    spec = JobSubmitted(run="r1", script="t.py", checkpoint_dir="/c")
    for event in (spec, *(registered(w, TERMS) for w in workers), world(1, *map(member, workers))):
        status = see(status, event, 0.0)
    return status


def job_with_node() -> Status:
    return see(job("n-0"), AgentJoined(node="n", run="r1", host="h", pid=1, nproc=1), 0.0)


def test_what_makes_sense_is_the_event_that_says_it() -> None:
    assert requests.drain(job("n-0", "n-1"), "n-0", "hot") == DrainAsked(target="n-0", reason="hot")
    replaced = DrainAsked(target="n-0", replace=True)
    assert requests.drain(job("n-0"), "n-0", replace=True) == replaced, "also the last one: another comes first"
    assert requests.scale(job("n-0"), 4) == JobScaled(workers=4)
    asked = requests.checkpoint(job("n-0"), "before lunch")
    assert asked == CheckpointRequested(checkpoint="r1-asked0", reason="before lunch")


def test_what_makes_none_is_an_error_that_says_what_to_do() -> None:
    status = job("n-0")
    with pytest.raises(UsageError, match="n-0 is the last worker of job j"):
        requests.drain(status, "n-0")
    with pytest.raises(UsageError, match="has no node or worker 'n-7'"):
        requests.drain(status, "n-7")
    with pytest.raises(UsageError, match="n is a node"):
        requests.drain(job_with_node(), "n", replace=True)
    with pytest.raises(UsageError, match="0 workers cannot train"):
        requests.scale(status, 0)
    with pytest.raises(UsageError, match="5 workers are more than job 'j' has slots"):
        requests.scale(status, 5)
    with pytest.raises(UsageError, match="checkpoint r1-1 is being written"):
        requests.checkpoint(dataclasses.replace(status, saving=Saving(in_flight="r1-1")), "")
    with pytest.raises(UsageError, match="no folder for checkpoints"):
        requests.checkpoint(Status("j"), "")
