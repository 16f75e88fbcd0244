"""Lets a function that receives only the `Ring` add items to the empty `State` with which its
caller has joined.
"""

from __future__ import annotations

from typing import Any

import reknit


def declare(ring: Any, **items: Any) -> Any:
    """Assign items to the ring's `State`, and return a `State` that shares them."""
    state = reknit.State()
    state._runner.items = ring._session.tracked.items
    for name, item in items.items():
        setattr(state, name, item)
    return state
