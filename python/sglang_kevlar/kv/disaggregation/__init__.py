"""PD disaggregation: prefill and decode roles, and the handoff of a request and its KV from one role to the other."""
