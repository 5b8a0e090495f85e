description: processes are stopped (SIGSTOP) for seconds, and continued if they still exist
duration: 300
load:
  clients: 6
  prompts: 24
  prompt_tokens: [20, 200, 600]
  output_tokens: [1, 150]
  leave: 0.1
faults:
  - every: 10
    jitter: 0.5
    do: stop
    group: random
    process: [rank, detokenizer]
    rank: random
    seconds: 3
  # A group keeps serving while its supervisor is stopped, so this causes no failover.
  - every: 30
    do: slow
    group: random
    process: supervisor
    seconds: 5
checks:
  answers: exact
  refused: 0
  ready_within: 120
  redirects_marked: true
  stale_shm: 0
  failovers_at_least: 1
