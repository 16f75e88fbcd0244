"""Tests for removing wrapper prefixes from parameter names."""

from __future__ import annotations

from reknit.checkpoint.formats.weight_names import unwrap_names


def test_plain_strips_only_unambiguous_prefixes() -> None:
    assert unwrap_names(["n_averaged", "module.a"]) == {"module.a": "a"}
    assert unwrap_names(["module.a", "module.b"]) == {
        "module.a": "module.a",
        "module.b": "module.b",
    }, "the prefix may be the name of a real submodule"
    assert unwrap_names(["_orig_mod.a"]) == {"_orig_mod.a": "a"}
