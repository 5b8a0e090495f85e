"""A mock Hugging Face Hub mirror on 127.0.0.1 with one model. Like some real mirrors, it has no file tree API."""

from __future__ import annotations

import contextlib
import hashlib
import json
import shutil
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

COMMIT = hashlib.sha1(b"a commit").hexdigest()


@contextlib.contextmanager
def serving(name: str, folder: Path, withheld: str = "") -> Iterator[str]:
    """Yield the address for HF_ENDPOINT. ``folder`` has the files of the model ``name``.

    The download of the file ``withheld`` stalls halfway, with the connection open.
    """
    ended = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            path = self.path.partition("?")[0]
            if path == f"/api/models/{name}":
                files = [{"rfilename": file.name} for file in folder.iterdir() if file.is_file()]
                self._answer({"id": name, "sha": COMMIT, "siblings": files})
            elif path.startswith((f"/{name}/resolve/main/", f"/{name}/resolve/{COMMIT}/")):
                file = folder / Path(path).name
                self._begin(200, file.stat().st_size, ETag=f'"{file.name}"')
                if self.command == "GET":
                    with file.open("rb") as content:
                        if file.name == withheld:
                            self.wfile.write(content.read(file.stat().st_size // 2))
                            ended.wait()
                        shutil.copyfileobj(content, self.wfile)
            else:
                self._begin(404, 0)

        do_HEAD = do_GET

        def _answer(self, value: object) -> None:
            content = json.dumps(value).encode()
            self._begin(200, len(content))
            self.wfile.write(content)

        def _begin(self, status: int, length: int, **headers: str) -> None:
            self.send_response(status)
            for header, value in {"Content-Length": str(length), "X-Repo-Commit": COMMIT, **headers}.items():
                self.send_header(header, value)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        ended.set()
        server.shutdown()
        thread.join()
        server.server_close()
