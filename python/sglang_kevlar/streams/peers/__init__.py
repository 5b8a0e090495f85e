"""Peer frontends that share worker groups (``--peers``): when one is lost, the others adopt its resumable streams.

Each frontend replicates a record of its streams to its peers, output by output. Start with `takeover`, which finds the
frontend that has a stream and adopts the streams of a lost one. `records` holds the records, `links` the sessions
between frontends, and `forward` proxies a client's request to a peer. `startup` wires them together. The decisions are
made in `directory` and `replication`; cluster/README.md explains them.
"""
