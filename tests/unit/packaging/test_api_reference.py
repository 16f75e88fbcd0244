"""The page of the Python API has what `help()` shows. These tests do not use its generator."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from typing import Any

import pytest

import reknit
from reknit.worker.api import Loop
from reknit.worker.leases.api import Lease, Shard
from support.documentation import ROOT

# These are read from their source, because importing the frameworks takes seconds.
ATTACH_FILES = {
    "reknit.transformers.attach": "worker/integrations/transformers/api.py",
    "reknit.lightning.attach": "worker/integrations/lightning/fit.py",
}
INTERNAL_MEMBERS = {"State.__dict__", "Step.check_finished"}


@pytest.fixture(scope="module")
def sections() -> dict[str, str]:
    """The text below each heading of the page."""
    page = (ROOT / "docs/reference/python-api.md").read_text()
    _, *parts = re.split(r"^###? `?([\w.]+)`?$", page, flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


@pytest.fixture(scope="module")
def api() -> dict[str, Any]:
    """The public classes, functions, methods and properties, by their heading."""
    names = set(dir(reknit)) - {"errors", "__version__"}
    objects = {f"reknit.{name}": getattr(reknit, name) for name in names}
    objects |= {"Lease": Lease, "Loop": Loop, "Shard": Shard}
    for owner in list(filter(inspect.isclass, objects.values())):
        for name, member in vars(owner).items():
            is_code = inspect.isfunction(member) or isinstance(member, property)
            is_documented_special = name.endswith("__") and member.__doc__
            if is_code and (not name.startswith("_") or is_documented_special):
                objects[f"{owner.__name__}.{name}"] = member
    objects |= {name: getattr(reknit.errors, name) for name in reknit.errors.__all__}
    return {name: value for name, value in objects.items() if name not in INTERNAL_MEMBERS}


@pytest.fixture(scope="module")
def docstrings(api: dict[str, Any]) -> dict[str, str]:
    texts = {name: inspect.getdoc(value) for name, value in api.items()}
    for name, file in ATTACH_FILES.items():
        definitions = ast.parse((ROOT / file).read_text()).body
        [attach] = [node for node in definitions if getattr(node, "name", "") == "attach"]
        texts[name] = ast.get_docstring(attach)
    return texts


def words(text: str) -> list[str]:
    """Return the words and the punctuation of a text, without markup."""
    text = re.sub(r":\w+:`~?", "`", text).replace("Args:", "Arguments:")
    return re.findall(r"\w+|[^\w\s`*:]", text)


def test_page_has_every_word_of_every_docstring_in_order(
    sections: dict[str, str], docstrings: dict[str, str]
) -> None:
    assert sections.keys() - {"reknit.errors"} == docstrings.keys()
    for name, docstring in docstrings.items():
        remaining = iter(words(sections[name]))
        assert [word for word in words(docstring) if word not in remaining] == [], name


def test_page_has_every_example_as_a_code_block(
    sections: dict[str, str], docstrings: dict[str, str]
) -> None:
    examples = {name: text for name, text in docstrings.items() if "Example" in text}
    assert "reknit.State" in examples
    for name, docstring in examples.items():
        code = textwrap.dedent(docstring.partition("Example::\n")[2]).strip()
        assert f"```python\n{code}\n```" in sections[name], name


def test_signatures_have_all_types_and_the_real_defaults(
    sections: dict[str, str], api: dict[str, Any]
) -> None:
    def outline(function: Any) -> list[tuple[Any, ...]]:
        parameters = inspect.signature(function).parameters.values()
        return [
            (one.name, one.kind, one.default, one.annotation is one.empty) for one in parameters
        ]

    callables = {name: value for name, value in api.items() if inspect.isfunction(value)}
    callables |= {name: api[name] for name in ("reknit.State", "reknit.GradientNoise")}
    for name, value in callables.items():
        declaration = re.match(r"\s*```python\n(.*?)```", sections[name], re.DOTALL)
        assert declaration, name
        # The namespace is empty, so a default that names a constant fails.
        namespace: dict[str, Any] = {}
        exec(f"from __future__ import annotations\n{declaration[1]}", namespace)
        assert outline(namespace[value.__name__]) == outline(value), name


def test_dir_lists_the_api() -> None:
    assert set(dir(reknit)) == {*reknit._LAZY_IMPORTS, "errors", "__version__"}
