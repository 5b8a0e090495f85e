"""An offline engine that takes its calls over HTTP, so that the benchmark can drive it as it drives a server.

python benchmark/interfaces/engine_program.py {SGLang,Kevlar,before} PORT ARGUMENTS_AS_JSON
"""

from __future__ import annotations

import importlib
import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

from sglang_cpu import torchvision_shim

torchvision_shim.install()  # SGLang's processes import this module again


def serve(side: str, port: str, arguments: str) -> None:
    engine = importlib.import_module("sglang" if side == "SGLang" else "sglang_kevlar").Engine(**json.loads(arguments))

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()

        def do_POST(self) -> None:
            engine.generate(**json.loads(self.rfile.read(int(self.headers["content-length"]))))
            self.do_GET()

    HTTPServer(("127.0.0.1", int(port)), Handler).serve_forever()


if __name__ == "__main__":
    serve(*sys.argv[1:])
