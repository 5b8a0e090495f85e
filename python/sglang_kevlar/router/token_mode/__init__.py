"""A router with SGLang: decides for each request whether SGLang's own code parses it (token mode) or it is relayed.

`compatibility` compares the router with its workers, `mode_rules` decides from the result, and `middleware` applies the
decision. `resume` has the channel that resumes a parsed request on another worker.
"""
