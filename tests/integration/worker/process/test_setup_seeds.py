"""A standby, which imports before it knows its seed, draws what a new interpreter would draw."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import random
from reknit.worker.restart.setup_seeds import SetupSeeds
seeds = SetupSeeds()
{}
import numpy
print(random.random(), numpy.random.rand())
"""


def drawn(*statements: str) -> str:
    program = PROGRAM.format("\n".join(statements))
    return subprocess.check_output([sys.executable, "-c", program], text=True)


@pytest.mark.parametrize(
    "package",
    [
        "import numpy.random; random.getrandbits(24); random.random()",
        "import numpy.random; random.seed(7); numpy.random.seed(7)",
    ],
    ids=["draws", "seeds"],
)
def test_order_of_the_seed_and_an_import_does_not_matter(package: str) -> None:
    apply = "seeds.apply('a')"
    assert drawn(package, apply) == drawn(apply, package)
