"""Key handling for `reknit top`: selecting a worker, and confirming a drain or a scale request. Performs no I/O."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

PAGE = 10  # Number of rows that Page Up and Page Down move.


@dataclasses.dataclass(frozen=True, slots=True)
class Drain:
    """A user's request in `reknit top` to gracefully remove a worker or node from the job."""

    target: str


@dataclasses.dataclass(frozen=True, slots=True)
class Scale:
    """A request to change the number of active workers."""

    workers: int


class Quit:
    """A request to exit `reknit top`."""


Action = Drain | Scale | Quit


@dataclasses.dataclass(frozen=True, slots=True)
class Screen:
    """The user's current selection and input in `reknit top`."""

    selected: str = ""  # Name of the selected worker.
    typed: str | None = None  # The worker count typed so far; None if that prompt is not open.
    confirm: Drain | Scale | None = None  # The request that is waiting for confirmation.
    message: str = ""  # Result of the latest request.

    @property
    def prompt(self) -> str:
        """The question or message to show at the bottom of the screen; empty if there is none."""
        match self.confirm:
            case Drain(target):
                return f"drain {target}? y / n"
            case Scale(workers):
                return f"scale the job to {workers} active workers? y / n"
        return f"number of active workers: {self.typed}_  (enter, or esc)" if self.typed is not None else self.message


def press(screen: Screen, key: str, workers: Sequence[tuple[str, str]]) -> tuple[Screen, Action | None]:
    """Handle a key press in `reknit top`. Return the new screen state and the action to perform, if any.

    `workers` holds the name and node of each displayed worker.
    """
    plain = dataclasses.replace(screen, typed=None, confirm=None, message="")
    if screen.confirm is not None:
        return plain, screen.confirm if key in ("y", "Y") else None
    if screen.typed is not None:
        return _type(screen, plain, key), None
    return (screen, Quit()) if key in ("q", "Q") else (_choose(plain, key, dict(workers)), None)


def _choose(plain: Screen, key: str, nodes: dict[str, str]) -> Screen:
    match key:
        case "up" | "k" | "down" | "j" | "page up" | "page down":
            offset = {"up": -1, "k": -1, "down": 1, "j": 1, "page up": -PAGE, "page down": PAGE}[key]
            return dataclasses.replace(plain, selected=_moved(plain.selected, offset, list(nodes)))
        case "d" | "D" if plain.selected in nodes:
            return dataclasses.replace(plain, confirm=Drain(plain.selected if key == "d" else nodes[plain.selected]))
        case "d" | "D":
            return dataclasses.replace(plain, message="select a worker with the arrow keys first")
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


def _moved(selected: str, offset: int, names: list[str]) -> str:
    if not names:
        return ""
    if selected not in names:
        return names[0] if offset > 0 else names[-1]
    return names[min(max(names.index(selected) + offset, 0), len(names) - 1)]
