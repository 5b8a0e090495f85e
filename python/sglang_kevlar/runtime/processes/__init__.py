"""The processes of this host: how they start, end, report to their parent, and share a directory.

Start with `process`. Launcher, supervisors and gateway use this package. It imports neither SGLang nor torch, so that
those stay small.
"""
