"""Copies the weights of a running group into a group that starts, rank by rank (`weights.peer_copy`).

Start reading in `rank`, which the scheduler calls. `source` sends weights, `target` fetches them, `memory` finds them
in a model, and `sockets` connects the two ranks.
"""
