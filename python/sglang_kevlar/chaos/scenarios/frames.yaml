description: KV replication frames are corrupted with each kind of damage, and the groups that send them are killed
# Needs a server with --allow-chaos.
duration: 300
load:
  clients: 6
  prompts: 24
  prompt_tokens: [200, 600, 1500]
  shared_prefix: 0.3
  output_tokens: [20, 150]
faults:
  - every: 3
    jitter: 0.5
    do: frames
    group: busiest
    count: 4
  - every: 20
    jitter: 0.5
    do: kill
    group: busiest
checks:
  answers: exact
  refused: 0
  ready_within: 120
  redirects_marked: true
  stale_shm: 0
  failovers_at_least: 1
