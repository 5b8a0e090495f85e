description: a GPU fails permanently, and its group has to restart without it (needs --allow-chaos)
# The server needs several GPUs per group, or --spare-gpus. The GPU stays quarantined until the server restarts.
duration: 60
load:
  clients: 4
  prompts: 12
  hung_after: 900
faults:
  - at: 5
    do: break
    rank: random
    allow_total_loss: true
checks:
  # On fewer GPUs, rounding differs from the baseline.
  answers: whole
  refused: 0
  ready_within: 900
  failovers_at_least: 1
