description: the server is starved of CPU and memory for some seconds, which must not cause a failover
duration: 240
load:
  clients: 4
  prompts: 16
  prompt_tokens: [20, 200, 600]
  output_tokens: [1, 100]
faults:
  - every: 40
    jitter: 0.3
    do: starve
    group: random
    seconds: 20
    loops: 8
  - at: 100
    do: memory
    leave: 2
    seconds: 10
checks:
  answers: exact
  refused: 0
  ready_within: 120
  failovers_at_most: 0
