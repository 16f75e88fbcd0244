"""Compares `frozen.replace` with `dataclasses.replace`."""

from __future__ import annotations

import dataclasses

import pytest

from reknit._utils import frozen
from reknit.events import Member, WorldChanged
from reknit.services.membership.attempts import Attempt
from reknit.services.membership.state import LogState

MEMBERS = (Member("a-0", 1, "a", 2, "h:1"),)


def test_copy_has_no_outdated_cached_property() -> None:
    state = LogState(restarts=3)
    assert not state.member_keys
    world = WorldChanged(1, "r", "running", MEMBERS)
    copy = frozen.replace(state, world=world)
    assert copy == dataclasses.replace(state, world=world) != state
    assert copy.member_keys == {("a-0", 1)}


def test_post_init_runs() -> None:
    assert frozen.replace(Attempt(1, ()), members=MEMBERS).nodes == {"a"}


def test_unknown_field_is_rejected() -> None:
    with pytest.raises(TypeError, match="unknown"):
        frozen.replace(LogState(), unknown=1)
