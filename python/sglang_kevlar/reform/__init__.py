"""``--reform on``: GPU ranks that survive the crash of a peer, and form the next epoch without loading weights."""
