"""Makes a resumed rank repeat the random numbers of the script's setup, such as a `random_split`.

Under torchrun, the global generators of Python, NumPy and torch start from random seeds. reknit
derives them from the rank and the *setup seed*. Each attempt has a new setup seed, until the script
uses `State`. All later attempts keep that one, and checkpoints carry it to the next run.
"""

from __future__ import annotations

import hashlib
import os
import pickle
import random
from types import ModuleType

import wrapt

_MAX_DRAWS = 1000


class SetupSeeds:
    """Seeds each generator without importing its library, which the script may configure first.

    A standby imports the script's packages before it knows its seed. If one of them seeds a
    generator, that seed stays, as it would in a new interpreter.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._seed: str | None = None
        self._python_state = random.getstate()
        self._initial_states: dict[ModuleType, bytes] = {}
        for name in "numpy.random", "torch":
            wrapt.register_post_import_hook(self._on_import, name)

    def apply(self, seed: str) -> None:
        """Seed the generators that exist, and the remaining ones when the script imports them."""
        self._seed = seed
        for library, state in self._initial_states.items():
            if _state_of(library) == state:
                _seed_library(library, seed)

        # Packages such as rich draw a number on import, which must advance the new sequence too.
        current, replay = random.getstate(), random.Random()
        replay.setstate(self._python_state)
        for draws in range(_MAX_DRAWS):
            if replay.getstate() == current:
                random.seed(seed)
                random.getrandbits(32 * draws)
                break
            replay.getrandbits(32)

    def _on_import(self, library: ModuleType) -> None:
        if self._seed is None:
            self._initial_states[library] = _state_of(library)
        elif os.getpid() == self._pid:  # Forked children would all draw the same numbers.
            _seed_library(library, self._seed)


def _state_of(library: ModuleType) -> bytes:
    if library.__name__ == "torch":
        return bytes(library.get_rng_state().tolist())
    return pickle.dumps(library.get_state(legacy=False))


def _seed_library(library: ModuleType, seed: str) -> None:
    # Both libraries use a Mersenne Twister, so equal seeds would make their numbers correlated.
    digest = hashlib.sha256(f"{seed}/{library.__name__}".encode()).digest()
    if library.__name__ == "torch":
        library.manual_seed(int.from_bytes(digest[:8]))
    else:
        library.seed(int.from_bytes(digest[:4]))
