description: soak test with a mix of faults, for hours (--minutes); nothing may leak
# Needs a server with --allow-chaos.
duration: 600
load:
  clients: 6
  prompts: 32
  prompt_tokens: [20, 200, 600, 1500]
  output_tokens: [1, 150]
  stream: 0.9
  leave: 0.15
  cache_salt: 0.3
  no_shadow: 0.1
faults:
  - every: 45
    jitter: 0.5
    do: kill
    group: random
    process: [rank, detokenizer, supervisor]
    rank: random
  - every: 150
    jitter: 0.5
    do: stop
    group: random
    process: [rank, detokenizer]
    seconds: 2
  - every: 150
    jitter: 0.5
    do: error
    group: busiest
    rank: random
  - every: 60
    jitter: 0.5
    do: frames
    group: random
    count: 3
  - every: 200
    jitter: 0.5
    do: slow
    group: random
    seconds: 5
  - every: 240
    jitter: 0.5
    do: starve
    group: random
    seconds: 10
    loops: 4
checks:
  answers: exact
  refused: 0
  ready_within: 120
  redirects_marked: true
  growth_mb: 300
  growth_files: 50
  stale_shm: 0
  failovers_at_least: 1
