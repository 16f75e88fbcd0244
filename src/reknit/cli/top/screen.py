"""What the keys of `reknit top` do: a worker is chosen, a drain or a scaling asked for and confirmed. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

PAGE = 10  # workers that a page key goes over


@dataclasses.dataclass(frozen=True, slots=True)
class Drain:
    """Take a worker or a node out."""

    target: str


@dataclasses.dataclass(frozen=True, slots=True)
class Scale:
    """Have so many workers."""

    workers: int


class Quit:
    """Leave the screen."""


Asked = Drain | Scale | Quit


@dataclasses.dataclass(frozen=True, slots=True)
class Screen:
    """What a person has chosen and typed so far."""

    chosen: str = ""  # a worker
    typed: str | None = None  # digits of a number of workers, None: nobody types one
    confirm: Drain | Scale | None = None  # waits for a yes
    said: str = ""  # what came of the last thing that was asked for

    @property
    def prompt(self) -> str:
        """What the person is asked now, or told; empty: nothing."""
        match self.confirm:
            case Drain(target):
                return f"take {target} out of the job? y / n"
            case Scale(workers):
                return f"scale the job to {workers} active workers? y / n"
        return f"number of active workers: {self.typed}_  (enter, or esc)" if self.typed is not None else self.said


def press(screen: Screen, key: str, workers: Sequence[tuple[str, str]]) -> tuple[Screen, Asked | None]:
    """A key was pressed, while these workers were shown (name, node): the screen after it, and what is asked for."""
    plain = dataclasses.replace(screen, typed=None, confirm=None, said="")
    if screen.confirm is not None:
        return plain, screen.confirm if key in ("y", "Y") else None
    if screen.typed is not None:
        return _type(screen, plain, key), None
    return (screen, Quit()) if key in ("q", "Q") else (_choose(plain, key, dict(workers)), None)


def _choose(plain: Screen, key: str, nodes: dict[str, str]) -> Screen:
    match key:
        case "up" | "k" | "down" | "j" | "page up" | "page down":
            far = {"up": -1, "k": -1, "down": 1, "j": 1, "page up": -PAGE, "page down": PAGE}[key]
            return dataclasses.replace(plain, chosen=_moved(plain.chosen, far, list(nodes)))
        case "d" | "D" if plain.chosen in nodes:
            return dataclasses.replace(plain, confirm=Drain(plain.chosen if key == "d" else nodes[plain.chosen]))
        case "d" | "D":
            return dataclasses.replace(plain, said="choose a worker first, with the arrow keys")
        case "s" | "S":
            return dataclasses.replace(plain, typed="")
    return plain


def _type(screen: Screen, plain: Screen, key: str) -> Screen:
    assert screen.typed is not None
    if key.isdecimal() and len(screen.typed) < 6:
        return dataclasses.replace(screen, typed=screen.typed + key)
    if key == "backspace":
        return dataclasses.replace(screen, typed=screen.typed[:-1])
    if key == "enter" and screen.typed:
        return dataclasses.replace(plain, confirm=Scale(int(screen.typed)))
    return plain if key in ("escape", "enter", "q") else screen


def _moved(chosen: str, far: int, names: list[str]) -> str:
    if not names:
        return ""
    if chosen not in names:
        return names[0] if far > 0 else names[-1]
    return names[min(max(names.index(chosen) + far, 0), len(names) - 1)]
