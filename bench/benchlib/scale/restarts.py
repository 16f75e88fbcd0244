"""The traffic of a restart, and the CPU time that the services need for it."""

from __future__ import annotations

import cProfile
from collections.abc import Callable

from benchlib.scale.cost import Cost
from benchlib.scale.restart_traffic import noisy_job
from benchlib.scale.synthetic_job import RANKS_PER_NODE, SyntheticJob
from reknit.deploy.embedded_broker import MAX_PAYLOAD

_TRAINING_SECONDS = 2.0


def measure() -> list[Cost]:
    return [*real_nodes(), *synthetic_nodes()]


def real_nodes() -> list[Cost]:
    with noisy_job(4, RANKS_PER_NODE) as job:
        small = job.restart(peers_fail=True)
    with noisy_job(16, RANKS_PER_NODE) as job:
        failed = job.restart(peers_fail=True)
        stopped = job.restart(peers_fail=False)
    growth = (failed.sent / 16) / (small.sent / 4)
    return [
        Cost("Traffic from the broker in a restart of 128 ranks (MB)", stopped.sent / 1e6, 2),
        Cost(
            "Traffic from the broker in a restart of 128 ranks that all fail (MB)",
            failed.sent / 1e6,
            2,
        ),
        Cost(
            "Traffic per node in a restart of 128 ranks that all fail, relative to 32 ranks",
            growth,
            1.5,
        ),
        Cost("Stored events of a restart of 128 ranks (MB)", stopped.stored / 1e6, 0.15),
        Cost(
            "Stored events of a restart of 128 ranks that all fail with 4 kB of text (MB)",
            failed.stored / 1e6,
            0.7,
        ),
    ]


def synthetic_nodes() -> list[Cost]:
    small = SyntheticJob(64)
    small.restart()
    large = SyntheticJob(512)
    large.restart()
    costs = [
        Cost(
            "Events that the nodes receive in a restart of 4,096 ranks (MB)",
            large.sent_bytes / 1e6,
            100,
            True,
        ),
        Cost(
            "Largest event at 4,096 ranks, against the payload limit (bytes)",
            large.largest_event,
            MAX_PAYLOAD,
        ),
    ]
    for service, seconds in large.cpu_seconds.items():
        name = f"CPU time of the {service} service"
        growth = (seconds / 512) / (small.cpu_seconds[service] / 64)
        costs.append(Cost(f"{name} for a restart of 4,096 ranks that all fail (s)", seconds, None))
        costs.append(
            Cost(f"{name} per rank in a restart of 4,096 ranks, relative to 512 ranks", growth, 3)
        )
    large.train(_TRAINING_SECONDS)
    for service, seconds in large.cpu_seconds.items():
        name = f"Load of the {service} service from the heartbeats of 4,096 ranks (cores)"
        costs.append(Cost(name, seconds / _TRAINING_SECONDS, None))
    per_restart = _count_calls(small.restart) / 512
    per_second = _count_calls(lambda: large.train(_TRAINING_SECONDS)) / 4096 / _TRAINING_SECONDS
    return [
        *costs,
        Cost("Function calls per rank in a simulated restart of 512 ranks", per_restart, 1500),
        Cost(
            "Function calls per rank and second for the heartbeats of 4,096 ranks", per_second, 150
        ),
    ]


def _count_calls(function: Callable[[], None]) -> int:
    with cProfile.Profile() as profile:
        function()
    return sum(entry.callcount for entry in profile.getstats())
