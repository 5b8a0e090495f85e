"""KV that SGLang's own transfer (Mooncake, NIXL) takes from a group that computes prompts to one that goes on."""
