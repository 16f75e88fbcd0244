"""`State` refuses to train in a job whose state it cannot save."""

from __future__ import annotations

import pytest

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import WORKER, Endpoint, WorkerContext, to_env
from reknit.worker.api import State
from reknit.worker.integrations.trainer_handle import TrainerHandle
from reknit.worker.ring.script.session import RingSession
from reknit.worker.state.items.items import Items


@pytest.mark.parametrize(
    ("fault", "message"), [("", "did not start it directly"), ("no storage", "no storage")]
)
def test_training_fails_before_first_step(
    monkeypatch: pytest.MonkeyPatch, fault: str, message: str
) -> None:
    """Like a script behind a shell wrapper, this process has a rank's variables but no agent."""
    context = WorkerContext(
        endpoint=Endpoint(url=""),
        job="j",
        run="r",
        node="n",
        worker="w",
        incarnation=1,
        mode="restart",
        checkpoint_fault=fault,
    )
    monkeypatch.setenv(WORKER, to_env(context))
    state = State(step=0)
    with pytest.raises(UsageError, match=message):
        next(iter(state.loop(range(2))))
    with pytest.raises(UsageError, match=message):
        TrainerHandle(state, "attach")
    if fault:
        with pytest.raises(UsageError, match=message):
            RingSession(context, Items({}))
