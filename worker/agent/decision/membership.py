"""The agent's reactions to decisions of the membership service.

These are the admission, eviction and rejection of its workers, a new worker count for the node, the proactive
replacement of a worker, and the node's quarantine.
"""

from __future__ import annotations

from dataclasses import replace

from reknit.events import (
    NodeHeld,
    TargetsSet,
    WorkerLeasing,
    WorkerRefused,
    WorkerRegistered,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.runtime.formatting import counted

from .shutdown import ask, ask_all, kill
from .state import Decision, Place, Say, State, Watch, one_more

# -------------------------------------------------------------------------------------- Admission, eviction and scaling


UNTOLD = -1
"""A target that nobody tells: whatever is told next is news."""


def on_world(state: State, world: WorldChanged, now: float) -> Decision:
    """Note who of ours is in the new world and who fell out of it."""
    if world.run != state.run:
        return Decision(state)
    decision = Decision(replace(state, training=world.status == "running"))
    here = {(m.worker, m.pid): m.role for m in world.members if m.node == state.node}
    for place in decision.state.places:
        if (place.worker, place.pid) in here:
            spare = here[place.worker, place.pid] == "spare"
            inside = replace(place, member=True, spare=spare, evicted_at=None)
            decision = Decision(decision.state.with_place(inside), decision.do)
        elif place.member and world.status != "finished":
            decision = _fell_out(decision.state, place, world, now).onto(decision.do)
    return decision


def on_targets(state: State, event: TargetsSet, now: float) -> Decision:
    """Start or drain workers to the number that membership names for our node."""
    target = event.targets.get(state.node)
    if event.run != state.run or target is None or target == state.target:
        return Decision(state)
    return _to_target(replace(state, target=target), target, event.spares, now)


def on_registered(state: State, event: WorkerRegistered) -> Decision:
    """A process of ours asks to be let in, for the first time or again."""
    place = state.place(event.worker)
    if place is None or event.node != state.node or event.pid != place.pid or not place.living:
        return Decision(state)
    place = replace(
        place,
        registered=True,
        ever_registered=True,
        member=False,
        evicted_at=None,
        incarnation=max(place.incarnation, event.incarnation),
    )
    return Decision(state.with_place(place), (Watch(place.worker),))


def on_leasing(state: State, event: WorkerLeasing) -> Decision:
    """A process of ours takes leased shards, or has done with them."""
    place = state.place(event.worker)
    if place is None or not place.living or event.incarnation < place.incarnation:
        return Decision(state)
    watched = () if event.over else (Watch(place.worker),)
    return Decision(state.with_place(replace(place, leasing=not event.over)), watched)


def on_refused(state: State, event: WorkerRefused, now: float) -> Decision:
    """Not let in: said, and if that is final nothing of it is tried again."""
    if event.worker == state.node:
        said = Say(f"{state.node} is refused by the job: {event.reason}")
        if not event.final:
            return Decision(state, (said,))
        state = replace(state, mode="draining", why=f"refused: {event.reason}", code=1, root=said.text)
        return ask_all(state, now, state.grace, "refused by the job").onto((said,))
    refused = state.place(event.worker)
    if refused is None or not refused.living or event.incarnation < refused.incarnation:
        return Decision(state)
    said = Say(f"{event.worker} is refused by the job: {event.reason}")
    if not event.final:
        return Decision(state, (said,))
    # its script is told too and ends with that error; it is not asked, only bounded
    place = replace(refused, refused=event.reason, evicted_at=None)
    if place.phase == "alive":
        place = replace(place, phase="ending", deadline=now + state.grace, why="refused by the job")
    return Decision(replace(state.with_place(place), root=state.root or said.text), (said,))


def taken_for_gone(state: State, event: WorkerUnreachable, now: float) -> Decision:
    """A worker that was cut off outside the world is no candidate any more: a fresh one takes its place."""
    place = state.place(event.worker)
    if place is None or place.phase != "alive" or event.incarnation < place.incarnation:
        return Decision(state)
    return kill(state, place, now, "it was taken for gone while this node was cut off", again=True)


def not_back(state: State, now: float) -> Decision:
    """Replace evicted workers that had their time to come back."""
    decision = Decision(state)
    for place in state.places:
        if place.phase == "alive" and place.evicted_at is not None and now - place.evicted_at > state.evict_grace:
            why = f"evicted, and not back within {state.evict_grace:g} s"
            decision = kill(decision.state, place, now, why, again=True).onto(decision.do)
    return decision


def _fell_out(state: State, place: Place, world: WorldChanged, now: float) -> Decision:
    place = replace(place, member=False)
    if place.phase != "alive" or place.finished or place.leaving:
        return Decision(state.with_place(place))
    state = state.with_place(replace(place, evicted_at=now))
    if place.error:
        return Decision(state)  # its script has raised: it will not come back, and has that long to end
    said = Say(
        f"{place.worker} is not in world {world.generation} ({world.reason or 'no reason given'}); "
        f"if it lives, it has {state.evict_grace:g} s to come back"
    )
    return Decision(state, (said,))


def _to_target(state: State, target: int, spares: int, now: float) -> Decision:
    kept = [p for p in state.places if p.wanted and not p.successor]
    decision = Decision(state)
    for place in _to_drop(kept, len(kept) - target, spares):
        unwanted = replace(place, wanted=False)
        asked = ask(decision.state.with_place(unwanted), unwanted, now, state.grace, "fewer workers were asked for")
        decision = asked.onto(decision.do)
    for _ in range(target - len(kept)):
        decision = Decision(one_more(decision.state, now)[0], decision.do)
    return decision.then(Say(f"{state.node} shall keep {counted(target, 'worker')}, had {len(kept)}"))


def _to_drop(kept: list[Place], number: int, spares: int) -> list[Place]:
    """Who goes, of equals the last ones first: newcomers, spares that are too many, actives, the other spares."""
    standing_by = [p for p in kept if p.member and p.spare]
    stay = standing_by[:spares]

    def worth(place: Place) -> int:
        if not place.member:
            return 0
        return 3 if place in stay else 1 if place in standing_by else 2

    last_first = kept[::-1]
    return sorted(last_first, key=worth)[: max(0, number)]


# ------------------------------------------------------------------------------------------------ Proactive replacement
# The successor learns beside the ring as any newcomer; where there are as many workers as there may be it stands by as
# a spare. Once it is in the world the old one is asked to leave, at the end of a step. If it does not come the old one
# stays.


def start_replacement(state: State, place: Place, now: float, why: str) -> Decision:
    """Start another worker in place of this one."""
    if place.successor or place.phase != "alive" or state.mode != "running":
        return Decision(state)
    state, successor = one_more(state, now)
    said = Say(f"{successor} takes the place of {place.worker}: {why}")
    return Decision(state.with_place(replace(place, successor=successor)), (said,))


def advance_replacements(state: State, now: float) -> Decision:
    """Ask those to leave whose successors are there; those whose successors were given up stay."""
    decision = Decision(state)
    for place in state.places:
        if not place.successor or place.phase != "alive" or state.mode != "running":
            continue
        successor = state.place(place.successor)
        if successor is None or not successor.busy:
            said = Say(f"{place.worker} stays: {place.successor}, which was to take its place, did not come")
            after = decision.state.with_place(replace(place, successor=""))
            if successor is not None:
                after = after.with_place(replace(successor, wanted=False, result=""))
            decision = Decision(after, (*decision.do, said))
        elif successor.phase == "alive" and successor.member and state.training:  # not who had its name and leaves
            why = f"{place.successor} has taken its place"
            decision = ask(decision.state, place, now, state.grace, why).onto(decision.do)
    return decision


# ----------------------------------------------------------------------------------------------------------- Quarantine
# Workers that live go on. Where nobody trains (no world yet, or a paused one) workers are started all the same: the run
# may not go on without this node, and then membership lets it in.


def on_quarantined(state: State, event: NodeHeld, ahead: float, now: float) -> Decision:
    """Take in that membership keeps a node out; `ahead`: what the broker's clock shows less our monotonic one, seconds.

    A node that only comes and goes (`flapping`) has healthy workers, which learn meanwhile.
    """
    if event.node != state.node or event.run != state.run or event.cause != "failing":
        return Decision(state)
    # no longer than it lasts in all: somebody may have set the broker's clock back
    left = min(event.until - ahead - now, event.seconds)
    if left <= 0.0:
        return Decision(state)
    said = Say(f"{state.node} is kept out for {left:.0f} s ({event.reason}): no worker is started here meanwhile")
    return Decision(replace(state, held_until=now + left), (said,))


def expire_quarantine(state: State, now: float) -> Decision:
    """The quarantine is over."""
    if state.held_until == 0.0 or now < state.held_until:
        return Decision(state)
    said = Say(f"{state.node} is not kept out any more: workers are started again")
    return Decision(replace(state, held_until=0.0), (said,))


def quarantine_blocks_forks(state: State) -> bool:
    """True if a worker that were started now would not be let in."""
    return state.held_until > 0.0 and state.training
