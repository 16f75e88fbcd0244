"""How long until everybody knows: `python bench/membership_events.py --json`.

Real broker, services, launchers, agents and workers (a tiny model, a pause after each step). Something happens to some
of them, and what is measured is the time until `world.changed` without them has been delivered to *all* that are left:
the connection of each surviving worker, of each agent, and of a plain subscriber.

    kill_worker_ms   SIGKILL of a worker's process, one worker on each of three nodes
    kill_agent_ms    SIGKILL of an agent and its worker
    kill_node_ms     SIGKILL of all processes of a node: launcher, agent, guard, forkserver, worker (no bar: nobody
                     is left there to tell; it takes until the kernel has freed their memory and closed their sockets)
    silence_s        a host's port on the bridge goes down (each node in a network namespace of its own)
    ten_at_once      SIGKILL of ten of twelve workers on three nodes: how many worlds until all ten are out

A process notes an arrival itself, when the message is handed to what follows the log in it (noting/sitecustomize.py).
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import machine
from figures import median_and_max
from hosts import Hosts, NoNetworks, own_network
from job import NotInTime, wait_for
from membership_scene import NODES, WITHIN, Event, Scene
from offspring import Offspring
from system_reknit import stages

from reknit.bus.bus import Received
from reknit.events import WorldChanged

BARS = {"kill_worker": 15.0, "kill_agent": 30.0, "silence": 2000.0}
"""Milliseconds: median of the first two, worst of the third."""
A_NODE = 4
"""Workers of a node where ten are killed."""
TEN = 10
MOMENT = (1.5, 2.5)
"""An event comes so many seconds after all were at work, at random: heartbeats have become regular by then."""
KILLS_A_WORKER = 3
"""After so many an agent waits longer and longer before it starts a worker again: a fresh run begins."""


def befall(
    scene: Scene, offspring: Offspring, victims: Collection[str], how: Callable[[], float], lost_node: str = ""
) -> Event:
    """Let something happen and return what came of it.

    Args:
        scene: with all workers at work.
        offspring: its processes.
        victims: workers that it will cost.
        how: does it; returns when.
        lost_node: the node that is lost with them.
    """
    before = scene.world
    left = [m.pid for m in before.members if m.worker not in victims]
    agents = [pid for node, pid in scene.agents().items() if node != lost_node]
    load, busy = machine.load(), machine.Busy.now(offspring)
    at = how()

    def out() -> list[Received] | None:
        after = [r for r in scene.log.received if isinstance(r.event, WorldChanged)]
        after = [r for r in after if r.event.generation > before.generation and set(r.event.removed) & set(victims)]
        gone = {name for r in after for name in r.event.removed}
        return after if gone >= set(victims) else None

    worlds = wait_for(f"the world without {', '.join(victims)}", out, WITHIN, every=0.02)
    last = worlds[-1].seq
    came = scene.arrivals(last, {*left, *agents})
    others = machine.Busy.now(offspring).others_since(busy)
    subscriber = scene.heard_at(last)

    def ms(moment: float) -> float:
        return round(1e3 * (moment - at), 1)

    return Event(
        victims=tuple(victims),
        delivered_ms=ms(max([*came.values(), subscriber])),
        subscriber_ms=ms(subscriber),
        workers_ms=tuple(ms(came[pid]) for pid in left),
        agents_ms=tuple(ms(came[pid]) for pid in agents),
        worlds=len(worlds),
        stages=stages(scene.log.received, at),
        load_1m=load,
        others=round(others, 2),
    )


class Series:
    """Events of all kinds, each kind in jobs of its own.

    Args:
        seed: of victims and moments.
    """

    def __init__(self, seed: int) -> None:
        self._draw = random.Random(seed)

    def kill_worker(self, count: int) -> list[Event]:
        """Kill one worker after the other, those first that were hit least."""
        found: list[Event] = []
        while len(found) < count:
            with self._scene(1) as (scene, offspring):
                hit: Counter[str] = Counter()
                for _ in range(min(count - len(found), KILLS_A_WORKER * NODES)):
                    names = [m.worker for m in self._calm(scene).members]
                    least = min(hit[name] for name in names)
                    victim = self._draw.choice([name for name in names if hit[name] == least])
                    hit[victim] += 1
                    found.append(self._said(befall(scene, offspring, [victim], lambda v=victim: scene.kill([v]))))
        return found

    def kill_agent(self, count: int) -> list[Event]:
        """Kill one agent with its worker after the other; each node is replaced by another one."""
        return self._nodes(count, Scene.kill_agent)

    def kill_node(self, count: int) -> list[Event]:
        """Kill one node after the other; each is replaced by another one."""
        return self._nodes(count, Scene.kill_node)

    def silence(self, count: int) -> list[Event]:
        """Let one host after the other fall silent; each node is replaced by another one."""
        return self._nodes(count, Scene.silence, apart=True)

    def _nodes(self, count: int, how: Callable[[Scene, str], float], *, apart: bool = False) -> list[Event]:
        found: list[Event] = []
        if not count:
            return found
        with self._scene(1, apart=apart) as (scene, offspring):
            for number in range(count):
                world = self._calm(scene)
                node = self._draw.choice(scene.job.nodes)
                victims = [m.worker for m in world.members if m.node == node]
                found.append(self._said(befall(scene, offspring, victims, lambda n=node: how(scene, n), node)))
                if number + 1 < count:
                    scene.replace(node)
        return found

    def ten_at_once(self, count: int) -> list[Event]:
        """Kill ten of twelve workers at once, again and again."""
        found: list[Event] = []
        if not count:
            return found
        with self._scene(A_NODE) as (scene, offspring):
            for _ in range(count):
                names = [m.worker for m in self._calm(scene).members]
                victims = self._draw.sample(names, TEN)
                found.append(self._said(befall(scene, offspring, victims, lambda v=victims: scene.kill(v))))
        return found

    def _calm(self, scene: Scene) -> WorldChanged:
        scene.until_whole()
        time.sleep(self._draw.uniform(*MOMENT))
        return scene.until_whole()

    @contextlib.contextmanager
    def _scene(self, workers: int, *, apart: bool = False) -> Iterator[tuple[Scene, Offspring]]:
        with (
            tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path,
            Offspring() as offspring,
        ):
            hosts = Hosts(offspring, Path(path)) if apart else None
            scene = Scene(offspring, Path(path), workers, hosts)
            try:
                with scene.begin():
                    yield scene, offspring
            except NotInTime:
                print(scene.job.printed(), file=sys.stderr)
                raise
            if hosts is not None:
                offspring.end()
                hosts.close()

    @staticmethod
    def _said(event: Event) -> Event:
        print(event, file=sys.stderr, flush=True)
        return event


def document(series: Series, counts: dict[str, int]) -> dict[str, Any]:
    """Let everything happen and return what is printed."""
    found: dict[str, Any] = {"machine": machine.describe()}
    events = {kind: getattr(series, kind)(count) for kind, count in counts.items()}
    for kind in ("kill_worker", "kill_agent", "kill_node"):
        found[f"{kind}_ms"] = median_and_max([e.delivered_ms for e in events[kind]], 1)
    found["silence_s"] = median_and_max([e.delivered_ms / 1000 for e in events["silence"]], 3)
    found["ten_at_once"] = {
        "world_changes": max((e.worlds for e in events["ten_at_once"]), default=None),
        "ms": median_and_max([e.delivered_ms for e in events["ten_at_once"]], 1),
    }
    found["details"] = {kind: [asdict(event) for event in these] for kind, these in events.items()}
    found["load_1m_at_end"] = machine.load()
    found["misses"] = misses(found, counts)
    return found


def misses(found: dict[str, Any], counts: dict[str, int]) -> list[str]:
    """Say which bars are missed, of what was measured."""
    said = []
    for kind in ("kill_worker", "kill_agent"):
        median = found[f"{kind}_ms"]["median"]
        if counts[kind] and (median is None or median > BARS[kind]):
            said.append(f"{kind}: all knew after {median} ms in the median, bar {BARS[kind]:g}")
    worst = found["silence_s"]["max"]
    if counts["silence"] and (worst is None or worst > BARS["silence"] / 1000):
        said.append(f"silence: all knew after {worst} s, bar {BARS['silence'] / 1000:g}")
    changes = found["ten_at_once"]["world_changes"]
    if counts["ten_at_once"] and changes != 1:
        said.append(f"ten at once: {changes} changes of the world, bar 1")
    return said


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=f"Exit status 1 if a bar is missed: medians of {BARS['kill_worker']:g} ms (worker) and "
        f"{BARS['kill_agent']:g} ms (agent and worker), {BARS['silence'] / 1000:g} s at worst for silence, one change "
        "of the world for ten. They are meant for a machine with two cores that does nothing else.",
    )
    parser.add_argument("--kill-worker", type=int, default=18, help="times that a worker is killed; 0 leaves it out")
    parser.add_argument("--kill-agent", type=int, default=18, help="the same for agents with their workers")
    parser.add_argument("--kill-node", type=int, default=9, help="the same for nodes")
    parser.add_argument("--silence", type=int, default=3, help="the same for silent hosts; needs network namespaces")
    parser.add_argument("--ten", type=int, default=3, help="times that ten are killed at once")
    parser.add_argument("--seed", type=int, default=0, help="of victims and moments")
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    if args.silence:
        try:
            own_network()
        except NoNetworks as error:
            parser.exit(1, f"no network namespaces here, --silence 0 leaves them out: {error}\n")
    counts = {
        "kill_worker": args.kill_worker,
        "kill_agent": args.kill_agent,
        "kill_node": args.kill_node,
        "silence": args.silence,
        "ten_at_once": args.ten,
    }
    found = document(Series(args.seed), counts)
    short = {name: value for name, value in found.items() if name not in ("details", "machine")}
    print(json.dumps(found if args.json else short, indent=2))
    for miss in found["misses"]:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if found["misses"] else 0


if __name__ == "__main__":
    sys.exit(main())
