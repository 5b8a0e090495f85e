"""External workers: unmodified SGLang servers that act as worker groups, over their public HTTP API.

Start with `source`, which monitors the workers, and `channel`, which runs requests on one of them. `continuation`
decides how a response resumes after a failover, and `pd_pairs` adds PD disaggregation.
"""
