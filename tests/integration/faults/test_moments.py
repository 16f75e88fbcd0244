"""Fault injection at each message of a run, from the first handshake to the last lap, at chosen
byte offsets.

The rings run in one process over real sockets, and `support.ring.wires` can break any connection at
any byte. These tests sample the messages; the simulation in tests/unit/worker/ring covers event
orderings.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from typing import Any

import pytest

from support.ring.breaks import Scenario, record
from support.ring.wires import Break, Message

Trigger = Callable[[Message], Break | None]
FaultFactory = Callable[[Scenario], Trigger]
Key = tuple[str, int]

FAULTS: dict[str, FaultFactory] = {
    **{
        f"{victim} dies after {part:g} of it": lambda s, v=victim, p=part: s.kills(v, at=p)  # type: ignore[misc]
        for victim in ("sender", "to", "other")
        for part in (0, 0.1, 0.5, 1)
    },
    "sender dies, its socket closes in order": lambda s: s.kills("sender", how="end"),
    **{f"reset after {part:g} of it": lambda s, p=part: s.resets(at=p) for part in (0, 0.5, 1)},  # type: ignore[misc]
    "closed in the middle of it": lambda s: s.resets(how="end"),
    "its host is gone": lambda s: s.silences("sender"),
    "the host it is for is gone": lambda s: s.silences("to"),
    "another host is gone": lambda s: s.silences("other"),
    "it is held back until the ring is made anew": lambda s: s.delays(),
    **{
        f"a bit of it turns over, {part:g} on": lambda s, p=part: s.flips(p)
        for part in (0, 0.2, 0.5, 0.8, 1)
    },  # type: ignore[misc]
    "both ends die": lambda s: s.kills("sender", "to"),
    "neighbours of nobody are left: all but one die": lambda s: s.kills("sender", "to", "other"),
}
"""Faults to inject at a message.

An offset of 0.1 is in the frame header, and 0.5 is in the payload.
"""


SETUPS: dict[str, dict[str, Any]] = {
    "alike": {},
    "lanes": {"use_shared_memory": True},
    "built differently": {"differ": True},
    "two spares": {"spares": "cd"},
    "lanes, built differently, a spare": {"use_shared_memory": True, "differ": True, "spares": "d"},
}


@functools.cache
def messages(way: str) -> tuple[Key, ...]:
    """Return the kind and index of each message in a failure-free run.

    BYE is omitted because it may arrive late.
    """
    with Scenario("abcd", **SETUPS[way]) as scenario:
        return tuple((m.what, m.nth) for m in scenario.play() if m.what != "BYE")


def matches_key(key: Key, generation: int = 1) -> Callable[[Message], bool]:
    return lambda m: (m.what, m.nth) == key and m.generation >= generation


def run_with_fault(way: str, key: Key, plot: str) -> None:
    with Scenario("abcd", **SETUPS[way]) as scenario:
        scenario.at(matches_key(key), FAULTS[plot](scenario))
        scenario.play()
        for seconds in scenario.recovery_times:
            record(plot, seconds, level="in one process", way=way, message=key[0])


@pytest.mark.parametrize("plot", FAULTS)
@pytest.mark.slow
def test_ring_recovers_from_fault_at_sampled_messages(plot: str) -> None:
    """The faults take turns with the setups, and the name of a fault selects its message."""
    setups = dict(zip(FAULTS, itertools.cycle(SETUPS)))
    keys = messages(setups[plot])
    run_with_fault(setups[plot], keys[sum(plot.encode()) % len(keys)], plot)


@pytest.mark.slow
@pytest.mark.parametrize("what", ["hello", "TOKEN", "SHAPE", "REDUCE", "FINAL"])
def test_ring_recovers_when_first_or_last_message_of_a_kind_breaks(what: str) -> None:
    keys = [key for key in messages("alike") if key[0] == what]
    run_with_fault("alike", keys[0], "sender dies after 0.5 of it")
    run_with_fault("alike", keys[-1], "to dies after 0.1 of it")
    run_with_fault("alike", keys[-1], "reset after 0.5 of it")


# Faults during recovery


def matches_frame(what: str, sender: str, step: int, piece: int) -> Callable[[Message], bool]:
    return lambda m: (m.what, m.sender, m.step, m.piece) == (what, sender, step, piece)


FIRST: dict[str, tuple[Callable[[Message], bool], FaultFactory]] = {
    "in the gradients": (matches_frame("REDUCE", "b", 1, 1), lambda s: s.kills("c")),
    # The last active worker has the full result and the others have part of it, so the result is
    # resent.
    "in the result": (matches_frame("FINAL", "a", 1, 0), lambda s: s.kills("b")),
    "in the result's last piece": (matches_frame("FINAL", "c", 1, 3), lambda s: s.kills("d", at=0)),
    "no death, a reset": (matches_frame("FINAL", "b", 1, 2), lambda s: s.resets()),
}
SECOND = {
    "reset": "reset after 0.5 of it",
    "sender": "sender dies after 0.5 of it",
    "to": "to dies after 0.1 of it",
    "other": "other dies after 1 of it",
    "gone": "its host is gone",
    "late": "it is held back until the ring is made anew",
}


@functools.cache
def recovery_messages(first: str) -> tuple[Key, ...]:
    """Return the messages that follow the first fault, up to those of the first step reduced after
    recovery.
    """
    when, plot = FIRST[first]
    with Scenario("abcdef") as scenario:
        scenario.at(when, plot(scenario))
        # A further generation can replace the second one before that reduces a step.
        after = [m for m in scenario.play() if m.generation >= 2]
    step = min(m.step for m in after if m.what in ("REDUCE", "FINAL"))
    return tuple(
        (m.what, m.nth) for m in after if m.step <= step and m.what != "BYE" and m.nth < 40
    )


def run_with_two_faults(first: str, key: Key, second: str) -> bool:
    """Inject both faults.

    Return False if the second did not trigger, since resends depend on timing.
    """
    when, plot = FIRST[first]
    with Scenario("abcdef") as scenario:
        scenario.at(when, plot(scenario))
        scenario.at(matches_key(key, generation=2), FAULTS[SECOND[second]](scenario))
        scenario.play(least=1)
        for seconds in scenario.recovery_times:
            record(f"{first}, then {second}", seconds, level="in one process", message=key[0])
        return len(scenario.broke) == 2


@pytest.mark.parametrize(("first", "second"), list(zip(itertools.cycle(FIRST), SECOND)))
@pytest.mark.slow
def test_ring_recovers_from_second_fault_during_recovery(first: str, second: str) -> None:
    keys = recovery_messages(first)
    offset = sum((first + second).encode()) % len(keys)
    # If the second fault does not trigger at one message, try the next message.
    assert any(
        run_with_two_faults(first, key, second) for key in (*keys[offset:], *keys[:offset])[:12]
    )
