"""The decisions of the server, as state machines without sockets, threads or clocks.

Callers do the I/O and pass the time in, so the simulations in `test/sim` run the same classes as the server. Start with
`journal` (what each client has been given), `membership` (which groups serve) and `life_cycle` (how a group restarts).
This package imports only `protocol`; nearly every other package uses it.
"""
