"""Several frontends of one launch behind one port (``--tokenizer-worker-num``).

Each has its own journal, and channels of its own to all worker groups. The kernel gives each connection to one of them.
`passing` is the middleware that passes on what another one has to answer. The first one changes the groups and tells
the others (`others`), which take that over (`follower`).

They speak over Unix sockets in the run directory: they call each other's methods (`calls`), pass on clients' requests,
and send each other records of kept requests, as frontends of several hosts do (`streams.peers`).
"""
