"""A callback that the training has removed stays removed in a new process."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.slow  # Importing transformers takes several seconds.


class Counter:
    def __init__(self):
        self.count = 0

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, saved):
        self.count = saved["count"]


def test_removed_callback_stays_removed_and_the_others_keep_their_states():
    from reknit.worker.integrations.transformers.items import CallbackStates

    def start():
        callbacks = [Counter(), Counter()]
        trainer = SimpleNamespace(callback_handler=SimpleNamespace(callbacks=callbacks))
        return callbacks, CallbackStates(trainer)

    callbacks, item = start()
    del callbacks[0]
    callbacks[0].count = 7
    for _ in range(2):
        saved = item.state_dict()
        callbacks, item = start()
        kept = callbacks[1]
        item.load_state_dict(saved)
        assert callbacks == [kept]
        assert kept.count == 7
