"""What a function of the script's can come to, as far as names tell: collectives, training, the start of it all. Pure.

A function is looked through with all functions of the script's whose names stand in it, whatever object they belong to:
a guess too many costs little, and which one a name means is known only when it is called.
"""

from __future__ import annotations

import re
from collections import defaultdict
from types import CodeType

_MEETS = re.compile(
    r"(all_?|grouped_all)?(reduce|gather)(_\w*)?|reduce_scatter\w*|all_to_all\w*|broadcast\w*|scatter\w*|(monitored_)?barrier"
    r"|compute|sync\w*"
)
"""torch.distributed's collectives, and what libraries call that use them: `metric.compute()`."""
_TRAINS = re.compile(r"backward|zero_grad|\w*optimi[sz]er\w*|\w*scaler\w*")
_SEEDS = re.compile(r"\w*seed\w*", re.IGNORECASE)
_SETS_UP = re.compile(r"init_process_group|DistributedDataParallel|DDP|DistributedOptimizer")


class FunctionKinds:
    """The script's functions by name, and what is known of them."""

    def __init__(self) -> None:
        self._codes: dict[str, set[CodeType]] = defaultdict(set)
        self._names: dict[CodeType, frozenset[str]] = {}
        self._known: dict[tuple[re.Pattern[str], CodeType], bool] = {}

    def add(self, code: CodeType) -> None:
        """A function is defined."""
        if code not in self._codes[code.co_name]:
            self._codes[code.co_name].add(code)
            self._names.clear()
            self._known.clear()

    def meets(self, code: CodeType) -> bool:
        """True if it may call a collective."""
        return self._any(_MEETS, code)

    def trains(self, code: CodeType) -> bool:
        """True if it may train."""
        return self._any(_TRAINS, code)

    def only_measures(self, code: CodeType) -> bool:
        """True if it neither trains nor seeds: what is made of `seed + rank` has to be the same on all workers."""
        return not self.trains(code) and not self._any(_SEEDS, code)

    def sets_up(self, code: CodeType) -> bool:
        """True if it joins the processes or wraps the model: it goes on to the end of the script, mostly."""
        return self._any(_SETS_UP, code)

    def _any(self, pattern: re.Pattern[str], code: CodeType) -> bool:
        known = self._known.get((pattern, code))  # asked at each call of each function
        if known is None:
            if code not in self._names:
                self._names[code] = self._reach(code)
            known = self._known[pattern, code] = any(map(pattern.fullmatch, self._names[code]))
        return known

    def _reach(self, first: CodeType) -> frozenset[str]:
        """All names in a function, and in those that it may call."""
        todo, seen, names = [first], {first}, set[str]()
        while todo:
            code = todo.pop()
            inner = [part for part in code.co_consts if isinstance(part, CodeType)]
            names |= {*code.co_names, *code.co_varnames, *code.co_freevars}
            found = [
                *inner,
                *(other for name in (*code.co_names, *code.co_freevars) for other in self._codes.get(name, ())),
            ]
            todo += [other for other in found if other not in seen]
            seen.update(found)
        return frozenset(names)
