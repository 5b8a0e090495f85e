"""How a server without a serving replica tells SGLang-Kevlar's router, and knows that router's requests from others."""

#: SGLang-Kevlar's router sends this header with each request to a worker.
ROUTER_HEADER = b"x-kevlar-router"
#: A field in the body of ``/ready``: `core.fleet.ReplicaOutage.lost_for_s`.
NO_REPLICA_FIELD = "no_replica_s"
