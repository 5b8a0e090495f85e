# Needs a server with --allow-chaos. Responses between the fault and its repair are wrong, and are not compared.
description: noise is written over the KV cache of the busiest worker group; an audit must find and discard it
duration: 120
load:
  clients: 8
  prompts: 1
  prompt_tokens: [400]
faults:
  - {at: 20, do: corrupt, damage: noise, group: busiest}
checks:
  answers: whole
  refused: 0
  failovers_at_most: 0
  repairs_at_least: 1
