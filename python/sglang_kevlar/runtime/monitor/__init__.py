"""Watches the processes of a worker group, and carries the messages to and from them.

Start with `monitor`: it belongs to a frontend or gateway, and looks whether the processes live and get on.
`core.membership` decides what that means. `channels` has the way to one epoch of a group. Supervisors and ranks
(`worker`) use `heartbeat` and `process_watch`, too.
"""
