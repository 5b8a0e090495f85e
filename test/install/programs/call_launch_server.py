"""Calls launch_server, which needs SGLang."""

from sglang_kevlar.launch_server import launch_server

launch_server(None)
