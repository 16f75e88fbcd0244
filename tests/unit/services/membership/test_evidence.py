"""Tests for the kinds of failure evidence and for the rule that combines them into proof of
death.
"""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from reknit.events import Evidence
from reknit.services.membership.evidence import KINDS, is_conclusive, make_evidence

INCONCLUSIVE = [s for s, k in KINDS.items() if not k.certain]
CERTAIN = [s for s, k in KINDS.items() if k.certain]


def test_empty_evidence_is_not_proof() -> None:
    assert not is_conclusive([])


@pytest.mark.parametrize("source", CERTAIN)
def test_one_conclusive_observation_is_proof(source: str) -> None:
    assert is_conclusive([make_evidence(source, "w", "o", "d")])  # type: ignore[arg-type]


@pytest.mark.parametrize("source", INCONCLUSIVE)
def test_repeated_inconclusive_evidence_is_not_proof(source: str) -> None:
    seen = [make_evidence(source, "w", observer, "d") for observer in "abc"]  # type: ignore[arg-type]
    assert not is_conclusive(seen)


@pytest.mark.parametrize(("one", "two"), list(itertools.combinations(INCONCLUSIVE, 2)))
def test_two_kinds_are_proof_only_from_different_channels(one: str, two: str) -> None:
    both = [make_evidence(s, "w", "o", "d") for s in (one, two)]  # type: ignore[arg-type]
    assert is_conclusive(both) == (KINDS[one].channel != KINDS[two].channel)  # type: ignore[index]


def test_disconnect_and_missed_heartbeats_are_not_independent() -> None:
    assert not is_conclusive(
        [
            make_evidence("disconnect", "w", "broker", ""),
            make_evidence("heartbeat", "w", "membership", ""),
        ]
    )


def test_unknown_evidence_kind_is_ignored() -> None:
    unknown = Evidence(about="w", source="asked", observer="o")
    assert not is_conclusive([unknown, make_evidence("ring", "w", "o", "")])


def test_observation_can_override_certainty_of_its_kind() -> None:
    assert is_conclusive([make_evidence("progress", "w", "membership", "", certain=True)])


def test_documentation_lists_every_kind_of_evidence() -> None:
    page = (Path(__file__).parents[4] / "docs/design/membership.md").read_text()
    conclusive = page.partition("evidence is conclusive")[2].partition("The remaining evidence")[0]
    for source, kind in KINDS.items():
        if kind.certain:
            assert f"`{source}`" in conclusive
        else:
            assert f"| `{source}` | {kind.channel} |" in page
