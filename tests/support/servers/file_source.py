"""A web server over a folder that counts what is read from it: where training data are kept."""

from __future__ import annotations

import collections
import functools
import http.server
import threading
from pathlib import Path


class Source:
    """Files over HTTP; `reads` counts whole files that were sent, by name."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.reads: collections.Counter[str] = collections.Counter()
        source = self

        class Handler(http.server.SimpleHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                source.reads[self.path.lstrip("/")] += 1
                super().do_GET()

            def log_message(self, *_args: object) -> None:
                pass

        self._server = http.server.ThreadingHTTPServer(
            ("127.0.0.1", 0), functools.partial(Handler, directory=str(folder))
        )
        self._server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    @property
    def total(self) -> int:
        """How many files were sent."""
        return self.reads.total()

    def close(self) -> None:
        """End the server."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
