"""Trains a Trainer in a ring of one worker without a launcher, so that one process can run many."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from reknit.config.child_process_env import WORKER, Endpoint, WorkerContext, to_env
from reknit.worker.process import current_session
from reknit.worker.ring.script import session
from reknit.worker.trainer import trainer_loop, trainer_ring

CONTEXT = WorkerContext(
    endpoint=Endpoint(url=""), job="j", run="r", node="n", worker="w", incarnation=1
)
ONLY_WORKER = SimpleNamespace(is_main=True, is_local_main=True, wait=lambda *_, **__: None)


def train_in_ring(trainer: Any, merge: str = "") -> None:
    from reknit.worker.integrations import ring_role
    from reknit.worker.integrations.transformers.ring import training

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(WORKER, to_env(CONTEXT))
        alone = replace(session._standalone_context(), merge=merge)
        patch.setattr(session, "_standalone_context", lambda: alone)
        patch.setattr(current_session, "history", type(current_session.history)())
        patch.setattr(session, "check_join", lambda: None)
        patch.setattr(trainer_loop, "Fence", mock.Mock())  # It needs a broker.
        patch.setattr(trainer_ring, "is_state_available", lambda _: False)
        patch.setattr(ring_role, "_setup", lambda: ONLY_WORKER)
        try:
            training.train(trainer, None, trainer.train)
        finally:
            current_session.at_script_end.pop_all()
            current_session.set_current(None)  # Otherwise, this process could join no further ring.
