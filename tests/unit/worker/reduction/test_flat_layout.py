"""Tests the comparison of gradient buffer schemas."""

from __future__ import annotations

from reknit.worker.reduction.flat_layout import TensorSpec, pack_schema, schema_difference


def test_schema_difference_names_roles_when_dtype_and_shape_match() -> None:
    local = pack_schema([TensorSpec("scale", "float32", (3,), "mean")])
    peer = pack_schema([TensorSpec("scale", "float32", (3,), "first")])

    assert schema_difference(local, peer) == (
        "scale is reduced as 'mean' on this worker, but as 'first' on the peer"
    )
