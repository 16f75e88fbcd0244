"""Who is found dead, on what evidence, how soon; and who is not."""

from __future__ import annotations

import pytest

from reknit.events import WorkerStuck, WorldChanged
from support.membership.fake_cluster import Town

SOON = 0.06
"""Seconds, a few event round trips: what certain evidence needs."""


def ring_of(*workers: str, **spec: object) -> Town:
    town = Town(**{"min_nodes": 1, "max_nodes": len(workers), **spec})
    town.begin(*workers)
    town.committed(3)
    town.run(2.0)
    return town


def gone(town: Town, worker: str) -> float:
    return town.until(lambda: worker not in town.members, 10.0)


def stuck(town: Town, worker: str, state: str) -> None:
    body = town.bodies[worker]
    town.say(WorkerStuck(worker=worker, incarnation=body.incarnation, node=body.node, state=state, seconds=0.5))


def test_an_exit_is_certain() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.kill("b-0")
    assert gone(town, "b-0") < SOON
    assert town.members == ["a-0", "c-0"]
    assert town.world.reason == "b-0 died: its agent reaped it (signal 9); 2 workers go on"
    assert [(e.source, e.certain) for e in town.world.evidence] == [("exit", True)]
    assert town.world.removed == ("b-0",)
    assert town.world.restarts == 1


def test_the_neighbours_evidence_is_in_the_world_too() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.broken("a-0", "b-0")
    town.broken("c-0", "b-0")
    town.kill("b-0")
    gone(town, "b-0")
    assert "its ring neighbours lost it" in town.world.reason
    assert [e.source for e in town.world.evidence] == ["exit", "ring", "ring"]


def test_a_closed_connection_and_a_refused_dial_need_no_agent() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.kill("b-0", silent=True)
    town.disconnect(town.bodies["b-0"].client_id)
    assert gone(town, "b-0") < SOON
    assert {e.source for e in town.world.evidence} == {"refused", "disconnect"}


def test_a_connection_is_known_by_its_name_after_a_reconnect() -> None:
    town = ring_of("a-0", "b-0")
    town.kill("b-0", silent=True)
    town.disconnect(99999, "b-0")
    assert gone(town, "b-0") < SOON


@pytest.mark.parametrize("name", ["launcher/b", "b", "monitor", "b-00"])
def test_other_connections_say_nothing(name: str) -> None:
    town = ring_of("a-0", "b-0")
    town.disconnect(99999, name)
    town.run(1.0)
    assert not town.dials


def test_a_mere_reconnect_is_no_death() -> None:
    town = ring_of("a-0", "b-0")
    town.disconnect(town.bodies["b-0"].client_id)
    town.run(10.0)
    assert [d.worker for d in town.dials] == ["b-0"]
    assert len(town.worlds) == 1


def test_a_node_killed_with_all_its_workers_is_one_change_in_milliseconds() -> None:
    town = ring_of("a-0", "b-0", "b-1", "b-2", "c-0")
    town.nodes["b"] = False
    for index in range(3):
        town.kill(f"b-{index}", silent=True)
        town.later(0.004 + 0.003 * index, lambda i=index: town.disconnect(town.bodies[f"b-{i}"].client_id))
    town.later(0.002, lambda: town.disconnect(0, "agent/b"))
    assert gone(town, "b-0") < SOON
    assert town.members == ["a-0", "c-0"]
    assert len(town.worlds) == 2
    assert town.world.restarts == 0, "the loss of a node is no failure of the script"


def test_a_certain_death_waits_for_dials_that_are_under_way() -> None:
    town = ring_of("a-0", "b-0", "b-1", "b-2", "c-0")
    town.nodes["b"] = False
    for index in range(3):
        town.kill(f"b-{index}", silent=True)
        town.bodies[f"b-{index}"].dial_seconds = 0.002 + 0.018 * index
    town.disconnect(0, "agent/b")
    assert gone(town, "b-0") < 0.1
    assert town.members == ["a-0", "c-0"]
    assert len(town.worlds) == 2


def test_but_not_for_long() -> None:
    town = ring_of("a-0", "b-0", "b-1")
    town.kill("b-0", silent=True)
    town.disconnect(0, "agent/b")
    assert gone(town, "b-0") < 0.1
    assert town.members == ["a-0", "b-1"]


def test_a_publication_is_asked_for_once_and_again_only_if_it_gets_lost() -> None:
    town = ring_of("a-0", "b-0")
    before = town.asked
    town.kill("b-0")
    town.run(5.0)
    assert town.asked == before + 1
    town.register("b-0", 2)
    town.run(1.0)
    before, town.lost = town.asked, True
    town.kill("b-0")
    town.run(3.0)
    assert town.asked == before + 2
    town.lost = False
    assert gone(town, "b-0") < 2.1


def test_the_agents_disconnect_alone_makes_its_workers_be_dialled() -> None:
    town = ring_of("a-0", "b-0", "b-1")
    town.disconnect(0, "agent/b")
    town.run(3.0)
    assert sorted(d.worker for d in town.dials) == ["b-0", "b-1"]
    assert len(town.worlds) == 1, "they answer, so they live on without their agent"


def test_many_certain_deaths_at_once_are_one_world() -> None:
    names = [f"n{i}-{j}" for i in range(8) for j in range(4)]
    town = ring_of(*names)
    for name in names[4:20]:
        town.kill(name)
    town.run(1.0)
    assert len(town.worlds) == 2
    assert town.members == names[:4] + names[20:]
    assert town.world.reason == (
        "n1-0, n1-1, n1-2 and 13 more died: their agents reaped them or their scripts raised; "
        "8 workers and 8 spares go on"  # a step has eight slots
    )


def test_the_last_words_of_an_earlier_life_are_no_sign_of_life() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.kill("b-0")
    town.run(1.0)
    old = town.bodies["b-0"]
    town.register("b-0", 2)
    town.run(2.0)
    assert "b-0" in town.members
    town.bodies["b-0"].beats = False
    old.beats, town.bodies["ghost"] = True, old
    town.later(0.5, lambda: stuck(town, "b-0", "T stopped"))
    assert gone(town, "b-0") < 4.5


def test_an_exit_of_an_earlier_life_is_old_news() -> None:
    town = ring_of("a-0", "b-0")
    town.kill("b-0")
    town.run(1.0)
    old = town.bodies["b-0"]
    town.register("b-0", 2)
    town.run(1.0)
    worlds, new = len(town.worlds), town.bodies["b-0"]
    town.bodies["b-0"] = old
    town.exited("b-0")
    town.bodies["b-0"] = new
    town.run(1.0)
    assert len(town.worlds) == worlds
    assert town.members == ["a-0", "b-0"]


def test_a_suspended_process_that_resumes_is_a_joiner() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.bodies["a-0"].beats = False
    town.later(0.5, lambda: stuck(town, "a-0", "T stopped"))
    gone(town, "a-0")
    town.run(1.0)
    body = town.bodies["a-0"]
    body.beats, body.incarnation = True, body.incarnation + 1
    town.again("a-0", has_state_of=17)
    town.run(0.5)
    assert town.members == ["b-0", "c-0", "a-0"]
    assert "a-0 came back with the state of step 17" in town.world.reason
    assert town.world.restarts == 0


def test_its_death_is_noticed_although_its_agent_knows_an_older_incarnation() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.bodies["a-0"].beats = False
    town.later(0.5, lambda: stuck(town, "a-0", "T stopped"))
    gone(town, "a-0")
    body = town.bodies["a-0"]
    body.beats, body.incarnation = True, 2
    town.again("a-0", has_state_of=17)
    town.run(1.0)
    assert "a-0" in town.members
    body.incarnation = 1
    town.kill("a-0")
    assert gone(town, "a-0") < SOON


def test_deaths_of_two_kinds_wait_a_little_for_more_of_them() -> None:
    town = ring_of(*(f"{n}-0" for n in "abcdef"))
    for delay, name in ((0.0, "b-0"), (0.06, "d-0"), (0.12, "e-0")):
        town.later(delay, lambda name=name: setattr(town.bodies[name], "beats", False))
        town.later(delay + 0.5, lambda name=name: stuck(town, name, "T stopped"))
    town.run(4.0)
    assert len(town.worlds) == 2
    assert town.members == ["a-0", "c-0", "f-0"]


def test_a_death_opens_a_trace_that_begins_with_the_first_word_of_it() -> None:
    town = ring_of("a-0", "b-0")
    first = town.now
    town.kill("b-0")
    gone(town, "b-0")
    trace, opening = town.stories[-1]
    assert opening is not None
    assert (trace, opening.name, opening.error) == ("", "worker.died", town.world.reason)
    assert opening.since == pytest.approx(first + town.epoch, abs=0.01)
    town.run(0.1)
    assert town.houses[0].view.sight.since == 0.0


def test_what_a_large_ring_says_of_many_dead_stays_short() -> None:
    """Everybody waits for each of them; were all who wait named each time, a world would grow with the square."""
    size, lost = 60, 20
    town = ring_of(*(f"n{i}-0" for i in range(size)))
    for body in town.bodies.values():
        body.phase, body.in_phase = "reduce", 0.0
    for i in range(lost):
        town.nodes[f"n{i}"] = False
        town.kill(f"n{i}-0", silent=True)
        town.bodies[f"n{i}-0"].dial = "silent"
    town.until(lambda: len(town.members) == size - lost, 10.0)
    waits = [e.detail for e in town.world.evidence if e.source == "progress"]
    assert waits
    assert all(f"and {size - lost - 4} more wait for it" in detail and len(detail) < 100 for detail in waits)


def test_a_death_on_two_kinds_is_said_at_once_or_never() -> None:
    """The evidence may be taken back while the broker is away; what is certain stays so."""
    for silent in (True, False):
        town = ring_of("a-0", "b-0", "c-0")
        town.lost = True  # nothing that the service says gets through
        town.nodes["b"] = False
        town.kill("b-0", silent=silent)
        town.bodies["b-0"].dial = "silent"
        outs = []
        publish = town._publish
        town._publish = lambda out, outs=outs, publish=publish: (outs.append(out), publish(out))  # type: ignore[method-assign]
        town.run(4.0)
        worlds = [out.within for out in outs if isinstance(out.event, WorldChanged)]
        assert worlds
        assert set(worlds) == ({1.0} if silent else {None})
