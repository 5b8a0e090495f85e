"""Relay mode: forwards a request unchanged to an external worker if the frontend cannot parse it or lacks its route.

`route_table` decides which requests are relayed, from what `compatibility` knows about the workers. `middleware`
applies the decision, `targets` chooses the worker, and `proxy` forwards the request. The frontend cannot resume a
relayed response on another worker, because it does not parse what the client has received.
"""
