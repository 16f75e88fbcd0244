"""Which weights of a file are which of a model."""

from __future__ import annotations

import pytest

from reknit.checkpoint.formats.weight_names import Match, choose, match, plain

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
        ({"module.weight": 1}, ["module.weight"]),  # a part of the model's own is called so
        (TIED, ["embed.weight", "head.weight"]),
    ],
)
def test_each_has_its_place(ours: dict[str, int], theirs: list[str]) -> None:
    found = match(theirs, ours)
    assert found.whole
    assert dict(found.taken) == dict(zip(ours, theirs, strict=True))


def test_one_name_of_a_tied_weight_is_enough() -> None:
    assert dict(match(["embed.weight"], TIED).taken) == {"embed.weight": "embed.weight", "head.weight": "embed.weight"}


def test_an_average_counts_what_is_no_weight() -> None:
    found = match(["n_averaged", "module.0.weight"], {"0.weight": 1})
    assert (found.whole, dict(found.taken)) == (True, {"0.weight": "module.0.weight"})


def test_what_is_missing_and_what_is_too_much_is_told() -> None:
    found = match(["module.0.weight", "module.1.weight"], OURS)
    assert (found.missing, found.unexpected) == (("0.bias",), ("module.1.weight",))
    # a file of a compiled model in which a part stands twice says two things of it
    assert match(["0.weight", "_orig_mod.0.weight"], {"0.weight": 1}).unexpected == ("_orig_mod.0.weight",)


def test_names_of_the_model_alone() -> None:
    assert plain(["n_averaged", "module.a"]) == {"module.a": "a"}
    assert plain(["module.a", "module.b"]) == {"module.a": "module.a", "module.b": "module.b"}, "its own, perhaps"
    assert plain(["_orig_mod.a"]) == {"_orig_mod.a": "a"}


def test_which_group_of_a_file_is_meant() -> None:
    fits, other = Match({"a": "a"}), Match({}, ("a",), ("b",))
    assert choose({"": fits}, "net", alone=True) == ""
    assert choose({"": other, "model": fits, "ema": fits}, "net", alone=True) == "model"
    assert choose({"net": fits, "model": fits}, "net", alone=True) == "net"
    assert choose({"app.model": fits, "app.ema": fits}, "net", alone=True) == "app.model"
    assert choose({"left": fits, "right": fits}, "right", alone=False) == "right"
    assert choose({"": fits}, "right", alone=False) is None, "twins would begin alike"
    assert choose({"a": other}, "a", alone=True) is None
    with pytest.raises(LookupError) as error:
        choose({"old": fits, "new": fits}, "net", alone=True)
    assert error.value.args == ("old", "new")
