description: kill -9 of the busiest worker group's scheduler, once, while four clients stream responses
# A first look at a failover, short enough for the demo model on a CPU. The server needs no flag.
duration: 10
load:
  clients: 4
  prompts: 4
  prompt_tokens: [20]
  output_tokens: [16, 16]
  # On a single GPU, the requests wait until the only group has loaded its weights again.
  hung_after: 600
faults:
  - at: 4
    do: kill
    group: busiest
    allow_total_loss: true
checks:
  answers: exact
  refused: 0
  failovers_at_least: 1
