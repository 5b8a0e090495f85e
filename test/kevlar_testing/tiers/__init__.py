"""The test tiers: which tests each one has, how long they take, and how a tier is split into shards."""
