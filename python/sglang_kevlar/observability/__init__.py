"""What the frontend tells operators: metrics, events in the log, latencies, stalls, and the dashboard.

Start with `events`, which records each failover. Nothing here imports SGLang.
"""
