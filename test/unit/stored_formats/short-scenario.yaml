duration: 0.3
load: {clients: 2, prompts: 2, prompt_tokens: [8], output_tokens: [4, 20]}
faults: [{do: kill, at: 0.1}]
checks: {ready_within: 30, failovers_at_least: 1}
