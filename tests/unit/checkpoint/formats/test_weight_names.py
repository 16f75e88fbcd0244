"""Tests for matching the tensor names in a weights file to the parameters of a model."""

from __future__ import annotations

import pytest

from reknit.checkpoint.formats.weight_names import Match, choose, match, unwrap_names

OURS = {"0.weight": 1, "0.bias": 2}


TIED = {"embed.weight": 1, "head.weight": 1}


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (OURS, ["0.weight", "0.bias"]),
        (OURS, ["module.0.weight", "module.0.bias"]),
        (OURS, ["_orig_mod.0.weight", "_orig_mod.0.bias"]),
        (OURS, ["module._orig_mod.0.weight", "module._orig_mod.0.bias"]),
        ({"module.0.weight": 1}, ["0._orig_mod.weight"]),
        ({"_orig_mod.0.weight": 1}, ["0.weight"]),
        # The model has a submodule that is really named "module".
        ({"module.weight": 1}, ["module.weight"]),
        (TIED, ["embed.weight", "head.weight"]),
    ],
)
def test_names_match_across_wrapper_prefixes(ours: dict[str, int], theirs: list[str]) -> None:
    found = match(theirs, ours)
    assert found.is_complete
    assert dict(found.taken) == dict(zip(ours, theirs, strict=True))


def test_tied_weight_needs_only_one_name() -> None:
    assert dict(match(["embed.weight"], TIED).taken) == {
        "embed.weight": "embed.weight",
        "head.weight": "embed.weight",
    }


def test_averaged_model_counter_is_ignored() -> None:
    found = match(["n_averaged", "module.0.weight"], {"0.weight": 1})
    assert (found.is_complete, dict(found.taken)) == (True, {"0.weight": "module.0.weight"})


def test_missing_and_unexpected_names_are_reported() -> None:
    found = match(["module.0.weight", "module.1.weight"], OURS)
    assert (found.missing, found.unexpected) == (("0.bias",), ("module.1.weight",))
    # If a weight appears both with and without the compile prefix, the duplicate is unexpected.
    assert match(["0.weight", "_orig_mod.0.weight"], {"0.weight": 1}).unexpected == (
        "_orig_mod.0.weight",
    )


def test_plain_strips_only_unambiguous_prefixes() -> None:
    assert unwrap_names(["n_averaged", "module.a"]) == {"module.a": "a"}
    assert unwrap_names(["module.a", "module.b"]) == {
        "module.a": "module.a",
        "module.b": "module.b",
    }, "the prefix may be the name of a real submodule"
    assert unwrap_names(["_orig_mod.a"]) == {"_orig_mod.a": "a"}


def test_choose_selects_matching_group() -> None:
    fits, other = Match({"a": "a"}), Match({}, ("a",), ("b",))
    assert choose({"": fits}, "net", alone=True) == ""
    assert choose({"": other, "model": fits, "ema": fits}, "net", alone=True) == "model"
    assert choose({"net": fits, "model": fits}, "net", alone=True) == "net"
    assert choose({"app.model": fits, "app.ema": fits}, "net", alone=True) == "app.model"
    assert choose({"left": fits, "right": fits}, "right", alone=False) == "right"
    assert choose({"": fits}, "right", alone=False) is None, (
        "two models must not be initialized from the same weights"
    )
    assert choose({"a": other}, "a", alone=True) is None
    with pytest.raises(LookupError) as error:
        choose({"old": fits, "new": fits}, "net", alone=True)
    assert error.value.args == ("old", "new")
