"""Tests for the return of a partitioned worker, over real sockets."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from reknit.events import WorkerRegistered
from reknit.worker.ring.job.job import Job
from reknit.worker.ring.job.membership import Membership
from support.ring.links import LocalRing, context_of


@pytest.mark.parametrize("unreachable", [1, 2, 3])
def test_partitioned_worker_registers_only_when_it_reaches_every_node(monkeypatch, unreachable):
    history = []

    def post(_job, event, **_):
        history.append(type(event))

    bus = SimpleNamespace(post=post, publish=post, connected=True, client_id=1)
    with LocalRing(4) as ring:
        links = ring.announce()[0]
        membership = Membership(Job(context_of(0), bus), lambda _: links, ends_with_main=False)
        membership.links = links
        world = replace(links.world, members=links.world.members[1:], partitioned=("w0",))
        membership.on_event(world)
        listener = ring.listeners[unreachable]
        identity = listener.identity
        listener.identity = identity._replace(secret="wrong")  # TCP connects, as with a wrong MTU.

        def repair(_seconds):
            history.append("repaired")
            listener.identity = identity

        monkeypatch.setattr("reknit.worker.ring.job.membership.time", SimpleNamespace(sleep=repair))
        membership.rejoin(last_step=3)
    assert history == ["repaired", WorkerRegistered]
