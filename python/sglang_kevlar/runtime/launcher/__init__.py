"""Starts a server: works out its flags and the number of its groups, and keeps its processes running.

Start with `main`, the launcher, which imports neither torch nor SGLang. It first runs `prepare` in another process.
That one imports both, and writes the plan. `join` starts a worker group for a server on another host. This package
uses `processes`, and only commands import it.
"""
