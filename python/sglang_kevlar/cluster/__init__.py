"""Connects frontends and worker groups across hosts.

Start with `listener` (a frontend accepts groups) and `dialler` (a group connects to a frontend);
`cluster.sessions.link` has the session rules for both. `keys` generates the shared cluster key, `configuration` lists
the settings that members must agree on, and `wire` lists the SGLang messages that may cross hosts. README.md has the
design.
"""
