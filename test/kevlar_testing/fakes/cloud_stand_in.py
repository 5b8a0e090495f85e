"""A mock of a cloud's instance metadata service, on loopback."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Cloud:
    """Serves the requests in ``items`` if they have the required header, and responds with 404 to others."""

    def __init__(self) -> None:
        #: by method and path: the header with its value, and the response
        self.items: dict[str, tuple[tuple[str, str], str]] = {}
        cloud = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                (header, value), answer = cloud.items.get(f"{self.command} {self.path}", (("", ""), ""))
                right = self.headers.get(header) == value
                self.send_response(200 if answer and right else 404 if right or not answer else 401)
                self.end_headers()
                self.wfile.write(answer.encode())

            do_PUT = do_GET

            def log_message(self, *_: object) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}"
        self._thread = threading.Thread(target=self.server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()
        self._thread.join()
