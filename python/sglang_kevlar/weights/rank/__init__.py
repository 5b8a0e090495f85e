"""A rank's side of weight handling: persistence across restarts, and copies from a peer group (`weights.peer_copy`).

For peer copies, start reading at `transfer`, which the scheduler calls. `source` sends weights, `target` fetches them,
`memory` finds them in a model, and `sockets` connects the two ranks. At startup, `loader` reuses weights that
`persistent_host` or `persistent_gpu` has preserved.
"""
