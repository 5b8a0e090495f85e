description: all ranks of the busiest group raise an exception, which a reset should follow
# Needs a server with --allow-chaos. `ctl failovers` says which recovery was used. A second run within ten minutes is
# followed by new processes.
duration: 30
load:
  clients: 4
  prompts: 4
  prompt_tokens: [100, 300]
  output_tokens: [60, 100]
  stream: 1.0
  hung_after: 900
faults:
  - at: 10
    do: error
    group: busiest
    all_ranks: true
    allow_total_loss: true
checks:
  answers: exact
  refused: 0
  ready_within: 900
  redirects_marked: true
  failovers_at_least: 1
