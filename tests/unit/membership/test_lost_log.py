"""The log is lost in mid run: what agents put on the new one is enough, for who reads it and for who was there."""

from __future__ import annotations

import pytest

from reknit.events import AgentJoined, DrainAsked
from reknit.services.membership.state import View
from reknit.worker.agent.decision.broker_outage import EventCache, missing_events, remember
from support.membership.fake_cluster import JOB, House, Town


def lose_log(town: Town, *, service: bool) -> None:
    """The broker comes back empty, and the agents put the run back; `service`: that was started anew too."""
    known = EventCache(town.run_id)
    for _, event, _ in town.log:
        known = remember(known, event)
    joined = {e.node: (seq, e) for seq, e, _ in town.log if isinstance(e, AgentJoined)}
    # as many places as before are taken: sequences go on
    town.log[:] = [(seq, DrainAsked(target="nobody"), "") for seq, _, _ in town.log]
    town.ids.clear()
    if service:
        town.houses = [House(View(JOB, "m0"))]
    for event in missing_events(known, []):
        town.say(event)
    for seq, event in joined.values():
        values = {name: getattr(event, name) for name in event.__struct_fields__}
        town.say(AgentJoined(**{**values, "again": seq}))


@pytest.mark.parametrize("service", [False, True], ids=["it stayed", "it was started anew"])
def test_the_next_death_is_one_world_and_the_others_stay(service: bool) -> None:
    town = Town(min_nodes=1, max_nodes=3)
    town.begin("a-0", "b-0", "c-0")
    town.run(3.0)
    town.committed(5)
    before = town.world
    lose_log(town, service=service)
    town.run(5.0)
    assert town.world.generation == before.generation, "nobody begins anew"
    town.kill("b-0")
    town.run(3.0)
    assert sorted(town.members) == ["a-0", "c-0"]
    assert town.world.generation == before.generation + 1
    assert town.world.first_generation == before.generation
    town.register("b-0", incarnation=2)
    town.run(5.0)
    assert sorted(town.members) == ["a-0", "b-0", "c-0"], "and a new one comes in beside those that stayed"
