# Every key and every type of fault.
description: Störungen aller Art
duration: 600
load:
  rate: 2.5
  clients: 0
  in_flight: 32
  prompts: 12
  prompt_tokens: [20, 400]
  shared_prefix: 0.25
  vocabulary: [100, 1500]
  texts: prompts.txt
  output_tokens: [8, 90]
  temperature: 0
  stream: 0.75
  leave: 0.1
  cache_salt: 0.2
  no_shadow: 0.3
  hung_after: 90
faults:
  - {do: kill, every: 30, jitter: 0.5, wait_ready: true, ready_for: 5, group: random, rank: random, process: [rank, detokenizer]}
  - {do: stop, at: 10, seconds: 4, group: all, allow_total_loss: true, process: supervisor}
  - {do: slow, at: 20, seconds: 8, share: 0.75, process: frontend}
  - {do: starve, at: 30, seconds: 8, loops: 4, group: idle}
  - {do: memory, at: 40, seconds: 8, leave: 0.5}
  - {do: error, at: 50, all_ranks: true, group: busiest}
  - {do: hang, at: 60, seconds: 20, group: 1, rank: 1}
  - {do: frames, at: 70, count: 3, harm: any, seconds: 15}
  - {do: corrupt, at: 80, damage: noise}
  - {do: break, at: 90, seconds: 60}
checks:
  answers: whole
  tie: 1e-3
  refused: 2
  stall_ms: 5000
  ready_within: 120
  redirects_marked: true
  growth_mb: 64
  growth_files: 8
  stale_shm: 0
  failovers_at_least: 3
  failovers_at_most: 40
  repairs_at_least: 1
