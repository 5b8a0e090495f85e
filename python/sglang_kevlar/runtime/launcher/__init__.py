"""Starts a server: resolves its flags and the number of its groups, and keeps its processes running.

Start with `main`, the launcher, which imports neither torch nor SGLang. It first runs `prepare` in a child process,
which imports both and writes the launch plan. Features take part in that through `plugins`.
"""
