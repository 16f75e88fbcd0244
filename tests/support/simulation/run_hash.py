"""A hash of the simulation trace, used to check that two runs with the same seed are identical.

Every line is hashed. Lines of interest, such as membership changes and faults, are also kept as
text.
"""

from __future__ import annotations

import xxhash


class Trace:
    """A running hash of all trace lines, and the text of selected lines."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._hash = xxhash.xxh3_64()

    def note(self, now: float, *words: object, keep: bool = False) -> None:
        """Add a line to the hash, and also store its text if `keep` is set."""
        line = f"{now:.6f} {' '.join(map(str, words))}"
        self._hash.update(line.encode())
        if keep:
            self.lines.append(line)

    @property
    def digest(self) -> str:
        """The hexadecimal hash of all lines so far."""
        return self._hash.hexdigest()
