"""``python http_server.py NAME ADDRESS PORT FILE``: a mock frontend for load balancer tests.

``GET /`` responds with NAME. While FILE exists, no group serves: ``GET /ready`` returns 503, and ``GET /`` blocks.

* ``POST /stream`` sends one line at once, and another on each SIGUSR1. ``POST /size`` returns the size of the body.
* ``POST /idle`` succeeds only as the first request of a connection. Later, the connection is closed as if it was idle.
* ``POST /leave`` blocks until its client disconnects.
* ``GET /streams``, ``/waited``, ``/left`` return the number of started streams, blocked requests and disconnects.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

NAME, ADDRESS, PORT, NO_GROUP = sys.argv[1:]
go_on = threading.Semaphore(0)
counts = {"/streams": 0, "/waited": 0, "/left": 0}


class Handler(BaseHTTPRequestHandler):
    """One instance handles one connection."""

    protocol_version = "HTTP/1.1"
    answered = False

    def do_GET(self) -> None:
        if self.path in counts:
            self.answer(str(counts[self.path]))
        elif self.path == "/ready":
            self.answer(NAME, 503 if os.path.exists(NO_GROUP) else 200)
        else:
            if os.path.exists(NO_GROUP):
                counts["/waited"] += 1
            while os.path.exists(NO_GROUP):
                time.sleep(0.02)
            self.answer(NAME)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/size":
            self.answer(str(len(body)))
        elif self.path == "/idle" and self.answered:
            self.close_connection = True
        elif self.path == "/leave":
            select.select([self.connection], [], [])
            counts["/left"] += 1
            self.close_connection = True
        elif self.path == "/stream":
            self.stream()
        else:
            self.answer(NAME)

    def answer(self, text: str, status: int = 200) -> None:
        self.answered = True
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def stream(self) -> None:
        counts["/streams"] += 1
        # HTTP/1.0 has no chunks: the end of such a stream is the end of its connection, as with uvicorn.
        chunked = self.request_version != "HTTP/1.0"
        self.send_response(200)
        if chunked:
            self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for number in range(1000):
            line = f"{NAME} {number}\n".encode()
            self.wfile.write(b"%x\r\n%s\r\n" % (len(line), line) if chunked else line)
            go_on.acquire()

    def log_message(self, *_: object) -> None:
        pass


# This thread only waits for the signal. A handler would run only in the server loop's next iteration, every 0.5 s.
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
server = ThreadingHTTPServer((ADDRESS, int(PORT)), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
while signal.sigwait({signal.SIGUSR1}):
    go_on.release()
