"""Links: connections of one node break again and again, though both ends live."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from reknit.services.monitor.alerts.finding import Finding
from reknit.services.monitor.rules.rule import Rule
from reknit.services.monitor.signs.signs import WINDOW
from reknit.services.monitor.view import View

from . import remedy

MANY = 3
RELEASE = 60.0


def errors(view: View, now: float) -> Iterable[Finding]:
    """Links broke three times within ten minutes; a node that is at one end of more of them than any other is named."""
    recent = [b for b in view.signs.breaks if now + view.ahead - b.at < WINDOW]
    if len(recent) < MANY:
        return
    ends = Counter(node for b in recent for node in (b.one, b.other))
    (worst, count), *rest = ends.most_common()
    others = sorted({b.one if b.other == worst else b.other for b in recent if worst in (b.one, b.other)})
    look = f"look at the network between {worst} and {', '.join(others[:3])}"
    reason = f"links of {worst} broke {count} times within ten minutes, though both ends lived: to {', '.join(others)}"
    if count < MANY:
        return
    # with a single partner either may be at fault
    at_fault = len(others) > 1 and count > max((n for _, n in rest), default=0)
    cure = remedy.drain(view, worst, look) if at_fault else remedy.Remediation(suggestion=look, remedy="", target="")
    yield Finding("link-errors", worst, "warning", reason, **cure, release=RELEASE)


RULES = (Rule(("link-errors",), errors, ends=True),)
