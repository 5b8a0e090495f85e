"""Several frontends of one launch behind one port (``--tokenizer-worker-num``).

Each frontend has its own journal and its own channels to all worker groups. The kernel assigns each connection to one
frontend, and `forwarding` sends on the requests that a different frontend must handle. Only the first frontend changes
the worker groups. It notifies the others (`frontends`), which apply the changes to their own state (`follower`).

The frontends communicate over Unix sockets in the run directory. They call each other's methods (`calls`,
`call_table`), forward client requests (`forwarding`), and replicate the records of resumable streams, as frontends on
different hosts do (`streams.peers`).
"""
