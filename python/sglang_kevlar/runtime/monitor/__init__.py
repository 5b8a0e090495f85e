"""Monitors the processes of local worker groups, and carries the messages to and from them.

Start with `group_monitor`: it runs in a frontend or gateway, and checks that the processes are alive and make progress.
`core.membership` decides what its observations mean. `channels` connects to one epoch of a group. Supervisors and ranks
(`worker`) use `heartbeat` and `process_watch` too.
"""
