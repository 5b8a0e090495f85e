description: kill -9 of a random process in a random group, as long as another group is serving
# The kills come so fast that one request may meet several of them. A signal from outside is no evidence against it, but
# counts for --max-redirects. For a thousand kills, add --kills 1000, and start the server with --max-redirects 50
# --restart-backoff 0.1 --restart-backoff-max 0.5.
duration: 300
load:
  clients: 6
  prompts: 32
  prompt_tokens: [20, 100, 300, 900]
  output_tokens: [1, 120]
  stream: 0.9
  leave: 0.1
  cache_salt: 0.2
  no_shadow: 0.1
faults:
  - every: 1.5
    jitter: 0.9
    # With three or more groups, also kill while one of them is starting.
    wait_ready: false
    do: kill
    group: random
    process: [rank, rank, detokenizer]
    rank: random
  # Less often, because a new supervisor has to repeat all imports.
  - every: 40
    jitter: 0.9
    wait_ready: false
    do: kill
    group: random
    process: supervisor
checks:
  answers: exact
  refused: 0
  ready_within: 120
  redirects_marked: true
  growth_mb: 300
  growth_files: 50
  stale_shm: 0
  failovers_at_least: 1
