"""Questions in flight on one connection, and their answers, by one subscription for all."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Iterator

from nats.aio.msg import Msg


def wants_answer(message: Msg) -> bool:
    """True if it names an inbox. Any other subject could be one that we may publish to, and the asker may not."""
    return message.reply.startswith("_INBOX.")


class Inbox:
    """Ties answers to questions."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self.subject = f"{self._prefix}.*"  # of all answers; whoever owns this hands each message there to `take`
        self._open: dict[str, tuple[str, asyncio.Future[Msg]]] = {}

    @contextlib.contextmanager
    def question(self, about: str) -> Iterator[tuple[str, asyncio.Future[Msg]]]:
        """Open a question about a subject: gives where its answer must go, and the future of it."""
        token = secrets.token_hex(8)  # who was asked once cannot answer what others are asked
        future: asyncio.Future[Msg] = asyncio.get_running_loop().create_future()
        self._open[token] = (about.lower(), future)
        try:
            yield f"{self._prefix}.{token}", future
        finally:
            del self._open[token]
            if future.done() and not future.cancelled():
                future.exception()  # seen, even when the question was given up meanwhile

    def take(self, message: Msg) -> None:
        """Give an answer to its question, if that is still open."""
        question = self._open.get(message.subject.rpartition(".")[2])
        if question is not None and not question[1].done():
            question[1].set_result(message)

    def fail(self, make: Callable[[], Exception], about: str | None = None) -> None:
        """Fail all open questions, or those about one subject (in lower case)."""
        for subject, future in self._open.values():
            if not future.done() and about in (None, subject):
                future.set_exception(make())
