description: kill -9 of a random rank of the server's only group, shortly after each recovery
# For a host with one group, as with --tp-size 8. Requests wait while the group is down, and resume after its restart.
# Start the server with --restart-backoff 0.02 --restart-backoff-max 0.05 --max-redirects 50 --poison-deaths 50, because
# one request may lose its group several times.
duration: 300
load:
  clients: 6
  prompts: 32
  prompt_tokens: [20, 100, 300, 900]
  output_tokens: [1, 120]
  stream: 0.9
  leave: 0.1
  cache_salt: 0.2
faults:
  - every: 0.1
    ready_for: 0.3
    jitter: 0.9
    do: kill
    group: 0
    rank: random
    allow_total_loss: true
checks:
  answers: exact
  refused: 0
  ready_within: 120
  redirects_marked: true
  growth_mb: 300
  growth_files: 50
  stale_shm: 0
  failovers_at_least: 1
