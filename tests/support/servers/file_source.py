"""An HTTP server for training data that counts the downloads of each file."""

from __future__ import annotations

import collections
import functools
import http.server
import threading
from pathlib import Path


class Source:
    """Serves a directory over HTTP. `reads` counts the GET requests by file name."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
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
            ("127.0.0.1", 0), functools.partial(Handler, directory=str(directory))
        )
        self._server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    @property
    def total(self) -> int:
        """The total number of downloads."""
        return self.reads.total()

    def close(self) -> None:
        """Stop the server."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
