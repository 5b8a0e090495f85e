"""Connects processes on several hosts.

Start with `listener` (a frontend accepts groups) and `dialler` (a group connects to a frontend);
`cluster.sessions.link` has the rules for both. `keys` has the key that all members of a cluster share, `configuration`
what they must have in common, and `wire` says which of SGLang's messages may travel. `frontend`, `gateway` and `worker`
use this package.
"""
