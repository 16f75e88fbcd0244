"""One incarnation of the event log, with the real membership reducer."""

from __future__ import annotations

from reknit.bus.reducer_types import Publication, ReducerInput, Tick
from reknit.events import Event, NodeHeartbeat
from reknit.job.run import lifecycle
from reknit.services.membership.decide import decide
from reknit.services.membership.state import MembershipState

# With this slower clock, one heartbeat in each round does not look like an outage.
SERVICE_CLOCK_RATE = 0.5


def incarnation(number: int) -> str:
    return f"log-{number}"


class Log:
    def __init__(self, number: int) -> None:
        self.name = incarnation(number)
        self.is_up = True
        self.events: list[Event] = []
        self.run_state = lifecycle.RunState()
        self.needs_tick = False
        self._stored_at: list[float] = []
        self._ids: set[str] = set()
        self._last: dict[type, int] = {}
        self._service = MembershipState("job", f"membership-{number}")

    def append(self, event: Event, now: float) -> int:
        self.events.append(event)
        self._stored_at.append(now * SERVICE_CLOCK_RATE)
        seq = self._last[type(event)] = len(self.events)
        self.run_state = lifecycle.apply_event(self.run_state, event, seq)
        self.receive(event, now, seq)
        return seq

    def restart_service(self, now: float) -> None:
        """Replace the membership service with one that knows only the log."""
        self._service = MembershipState("job", f"{self._service.proposer}+")
        for seq, (event, at) in enumerate(zip(self.events, self._stored_at, strict=True), start=1):
            replayed = ReducerInput(
                "job", event, now * SERVICE_CLOCK_RATE, seq, broker_time=at, live=False
            )
            self._service = decide(self._service, replayed).state
        self.needs_tick = True

    def publish(self, publication: Publication, expected_log: str, now: float) -> None:
        is_current = publication.expect_last in (None, self._last.get(type(publication.event), 0))
        if expected_log == self.name and is_current and publication.id not in self._ids:
            self._ids.add(publication.id)
            self.append(publication.event, now)

    def receive(
        self, what: Event | NodeHeartbeat | Tick, now: float, seq: int = 0
    ) -> tuple[Publication, ...]:
        now *= SERVICE_CLOCK_RATE
        decision = decide(self._service, ReducerInput("job", what, now, seq, broker_time=now))
        self._service = decision.state
        self.needs_tick = not isinstance(what, Tick) and (
            self.needs_tick or decision.wake is not None
        )
        return decision.publications
