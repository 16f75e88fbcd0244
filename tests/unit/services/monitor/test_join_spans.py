"""The dashboard's spans of a join."""

from reknit.events import WorkerCaughtUp, WorldChanged
from reknit.services.monitor.membership_changes import Changes


def test_join_shows_its_state_transfer_but_no_later_repair() -> None:
    world = WorldChanged(generation=2, run="r", status="running", added=("a-1",))
    caught_up = WorkerCaughtUp("a-1", 1, generation=2, step=5, seconds=1.0)
    changes = Changes()
    for time, event in (10.0, world), (11.0, caught_up), (500.0, caught_up):
        changes = changes.apply(event, time, "", "", 5)
    assert [span.stage for span in changes.recent[-1].spans] == ["decided", "synced"]
    assert not changes.joining
