"""Ranks that outlive their epoch, so that the next one loads no weights.

After an exception, all ranks *reset*: they keep their weights, communicators and CUDA graphs, and construct the rest of
their schedulers again. With ``--reform on``, the ranks that survive the crash of a peer *re-form* the group.
"""
