# Needs a server with --allow-chaos.
description: NaN is written over the KV cache of the busiest worker group; no response may change
duration: 60
load:
  clients: 8
  shared_prefix: 0.8
faults:
  - {at: 5, do: corrupt, group: busiest}
checks:
  answers: exact
  refused: 0
  failovers_at_most: 0
