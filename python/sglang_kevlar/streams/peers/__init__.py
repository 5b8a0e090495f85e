"""Several frontends that share worker groups (``--peers``): when one is lost, the others go on with its kept requests.

Each frontend sends the others a record of its kept requests, output by output. Start reading in `kept`, which finds the
frontend that has a request, and takes requests of a lost one up. `records` has the records, `links` the sessions
between frontends, and `forward` passes a client's request on to another frontend. `start` puts them together. The
decisions are in `streams.peers.directory` and `streams.peers.replication`; cluster/README.md explains them.
"""
