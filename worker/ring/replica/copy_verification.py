"""Checks that a background copy of the training state is the state that the workers agreed on.

A *copy* is a `Snapshot` for either of two purposes: a checkpoint (see `make_hasher`), or a memory
snapshot (see `check_memory_snapshot`). Messages to the user call both a snapshot.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from reknit._compat import torch_internals

from .digest import NO_DIGEST, NameAndTensor, OptimizerDigest, Tensors, WeightsDigest
from .flat_state import views
from .snapshot_contents import Snapshot
from .tracked import Tracked


class _Versions(NamedTuple):
    """The version counters of the tracked tensors, by tensor ID."""

    parameters: dict[int, int]
    buffers: dict[int, int]


class CopyVerifier:
    """Compares copies with the workers' digests, and detects changes that prevent a comparison.

    A copy starts before a step, and the script runs meanwhile. That is a problem for this script::

        for step in ring.steps(...):  # The copy starts, and `begin_step` is called.
            clamp_weights(model)
            for batch in step:  # `detect_changes` is called.
                ...  # The digests are computed after the last micro-batch.

    The digests describe the clamped weights, so they cannot verify the copy (`was_changed`). The
    copy may also be *torn*, with only some of its weights clamped, so it is rejected. That happens
    at most once, because `must_block_script` then makes the script wait for all later copies.

    Args:
        digests: The digests that a copy must match, or None if the workers do not compare their
            weights.

    Attributes:
        must_block_script: Whether the script modifies weights before its micro-batch loop.
    """

    def __init__(
        self, tracked: Tracked, digests: tuple[WeightsDigest, OptimizerDigest] | None
    ) -> None:
        self.must_block_script = False
        self._tracked = tracked
        self._digests = digests
        # From the start of the copy in progress.
        self._versions_at_copy: _Versions | None = None
        # The latest step in which the script modified the state after a copy had started.
        self._changed_step: int | None = None
        # The step whose copy may be inconsistent, because the weights changed while it was taken.
        self._torn_step: int | None = None

    def begin_step(self, *, is_copying: bool) -> None:
        """Record the tensors' version counters if a copy has started for this step."""
        self._versions_at_copy = self._tensor_versions() if is_copying else None

    def detect_changes(self, step: int) -> None:
        """Record whether the script has modified the state since `begin_step`."""
        before = self._versions_at_copy
        if before is None:
            return
        current = self._tensor_versions()
        if current == before:
            return

        self._changed_step = step
        # Only parameters can be torn. The buffers were copied before the script continued.
        common = before.parameters.keys() & current.parameters.keys()
        weights_changed = any(before.parameters[key] != current.parameters[key] for key in common)
        if weights_changed and not self.must_block_script:
            self.must_block_script = True
            self._torn_step = step

    def was_changed(self, step: int) -> bool:
        """Return whether the script modified the state after the copy of ``step`` had started.

        If so, the agreed digests do not describe the copy. The caller must then pass `NO_DIGEST`
        instead of them to `check_memory_snapshot` and `describe_mismatch`.
        """
        return step == self._changed_step

    def is_torn(self, step: int) -> bool:
        """Return whether the copy of ``step`` may be inconsistent."""
        return step == self._torn_step

    def forget_torn_copy(self) -> None:
        """Accept a new copy of the step whose torn copy has been discarded."""
        self._torn_step = None

    def make_hasher(self) -> Callable[[Tensors], tuple[int, int]] | None:
        """Return a function that hashes a copy's weights and optimizers, if they are compared.

        Call this on the training thread when the copy starts. It refreshes the list of tensors,
        and the function keeps that list.
        """
        if self._digests is None:
            return None
        weights, optimizers = self._digests
        weights.rescan()
        return partial(_digests_of, weights.make_state_hasher(), optimizers)

    def check_memory_snapshot(self, agreed: int, snapshot: Snapshot) -> str | None:
        """Compare a memory snapshot with the ``agreed`` weights digest. See `describe_mismatch`.

        This runs in the background, so it must not call `WeightsDigest.rescan`.
        """
        actual = NO_DIGEST
        if agreed != NO_DIGEST and self._digests is not None:
            weights, _ = self._digests
            # The script may have replaced layers since the copy was taken (KeyError). Unlike in
            # `make_hasher`, the list of buffer names may also be out of date (ValueError).
            with contextlib.suppress(KeyError, ValueError):
                digest_of = weights.make_state_hasher()
                actual = digest_of(views(snapshot.layout, snapshot.memory))
        return self.describe_mismatch(snapshot.step, (actual,), (agreed,))

    def describe_mismatch(
        self, step: int, actual: Sequence[int], agreed: Sequence[int]
    ) -> str | None:
        """Return why the copy of ``step`` is rejected, or None if it is accepted.

        A pair that contains `NO_DIGEST` is skipped, so None can also mean that nothing was
        compared.
        """
        if self.is_torn(step):
            return (
                "the script modified the weights during the snapshot; later snapshots will block "
                "the script until they are complete"
            )
        comparable = [pair for pair in zip(actual, agreed, strict=True) if NO_DIGEST not in pair]
        if any(digest != expected for digest, expected in comparable):
            return (
                "its snapshot does not match the digest that the workers agreed on, which may "
                "indicate faulty memory"
            )
        return None

    def _tensor_versions(self) -> _Versions:
        return _Versions(
            parameters=_versions_of(self._tracked.parameters()),
            buffers=_versions_of(self._tracked.buffers()),
        )


def _versions_of(tensors: Iterable[NameAndTensor]) -> dict[int, int]:
    return {id(tensor): torch_internals.tensor_version(tensor) for _, tensor in tensors}


def _digests_of(
    weights: Callable[[Tensors], int], optimizers: OptimizerDigest, tensors: Tensors
) -> tuple[int, int]:
    try:
        return weights(tensors), optimizers.compute_for(tensors)
    except KeyError:  # The script has replaced layers, so the names differ.
        return NO_DIGEST, NO_DIGEST
