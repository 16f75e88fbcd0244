"""Separates the messages in a stored history from the part that any reader may see.

A message can quote a token or a presigned URL. Every text counts as one unless its field is listed
here, so a new field is private by default.
"""

from __future__ import annotations

from typing import Any

from reknit._utils.redaction import name_error, redact

from .alerts import ALERT_TYPES

Place = tuple[str | int, ...]  # The keys and the indices that lead to a text.
Messages = list[tuple[Place, str]]

HIDDEN = "[encrypted]"  # Stands for a text that has no public part.

# The fields that hold only identifiers, or reknit's fixed words.
_NAMES = frozenset(
    {
        *("job", "run", "runs", "first_run", "script", "mode", "state", "status", "outcome"),
        *("worker", "root_worker", "members", "added", "removed", "node", "nodes", "host"),
        *("server", "address", "standbys", "gradient_dtype", "lease", "id", "path", "state_hash"),
        *("kind", "phase", "label", "marks", "verdict", "resume", "trace", "trace_name"),
        *("alert", "variant", "subject", "severity", "remedy", "target"),
    }
)
# The fields with reknit's own sentences, which quote only after a colon or in parentheses.
_SENTENCES = frozenset(
    {"reason", "cause", "evidence", "advice", "suggestion", "awaiting", "failed"}
)
# The keys in these are chosen by users, so they must not be mistaken for the names of fields.
_SENTENCES_BY_NAME = frozenset({"lost", "missing_nodes"})
_PRIVATE_BY_NAME = frozenset({"output", "failure_output", "labels", "inexact"})


def remove_messages(history: dict[str, Any]) -> tuple[dict[str, Any], Messages]:
    """Return a copy of a `StoredHistory` in built-in types without its messages, and those."""
    messages: Messages = []

    def copy(value: Any, place: Place, field: str, owner: dict[str, Any]) -> Any:
        match value:
            case str():
                public = _public_part(value, field, owner)
                if public != value:
                    messages.append((place, value))
                return public
            case dict() if place != ("charts",):
                is_by_name = field in _SENTENCES_BY_NAME | _PRIVATE_BY_NAME
                return {
                    key: copy(item, (*place, key), field if is_by_name else key, value)
                    for key, item in value.items()
                }
            case list() | tuple():
                return [copy(item, (*place, at), field, owner) for at, item in enumerate(value)]
        return value

    return copy(history, (), "", history), messages


def restore_messages(history: dict[str, Any], messages: Messages) -> None:
    """Undo `remove_messages` in place."""
    for (*parents, last), text in messages:
        container: Any = history
        for key in parents:
            container = container[key]
        container[last] = text


def _public_part(text: str, field: str, owner: dict[str, Any]) -> str:
    if field in _NAMES or not text:
        return text
    if field in ("note", "error"):  # These may consist of a quotation alone.
        return name_error(text) or HIDDEN
    if field not in _SENTENCES | _SENTENCES_BY_NAME:
        return HIDDEN
    if field == "reason" and "alert" in owner and redact(text) != text:
        # An alert's reason may start with only a name, so describe its type instead.
        kind = ALERT_TYPES.get((owner["alert"], owner.get("variant", "")))
        summary = kind.value.description.partition(". ")[0].rstrip(".") if kind else owner["alert"]
        return f"{summary} ({name})" if (name := name_error(text)) else summary
    return redact(text)
