"""Device failover: a GPU or node that is lost for good costs its own share of the capacity, not a whole replica."""
