"""Which generators an additional rank restores after a job has grown."""

from __future__ import annotations

import pytest

from reknit.worker.state.items.random_state import RandomState, digests, merge, shared_generators


def state(host: bytes, accelerator: bytes) -> RandomState:
    return RandomState((3, host, None), host.hex(), host, accelerator)


@pytest.mark.parametrize(
    ("seeded", "saved", "expected"),
    [
        pytest.param(b"seed", b"saved", b"saved", id="equal on all ranks"),
        pytest.param(b"own seed", b"saved", b"own seed", id="seeded by rank"),
        pytest.param(b"seed", b"diverged", b"seed", id="diverged during training"),
    ],
)
def test_additional_rank_restores_only_the_shared_generators(
    seeded: bytes, saved: bytes, expected: bytes
) -> None:
    first_rank = state(b"seed", b"seed"), state(b"saved", b"saved")
    additional_rank = state(b"seed", seeded), state(b"saved", saved)

    shared = shared_generators([digests(*first_rank), digests(*additional_rank)])

    assert merge(*additional_rank, shared) == state(b"saved", expected)
