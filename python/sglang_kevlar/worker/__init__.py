"""The processes of a worker group: supervisor, ranks and detokenizer.

Start reading in `supervisor`, the parent process of a group, which starts the others and ends them together. `template`
and `warm_start` make starts fast, and `head` and `follower` are supervisors of a group that is spread over several
hosts.

`rank` is a process that computes. Its `scheduler` is SGLang's, with additions: `resume` and `forced_decode` continue a
request of a lost group, and `intake` refuses a message that would end the scheduler. `weights` copies weights between
groups. `detokenizer` and `streamed_text` make text of tokens. `reforming_rank` and `reforming_supervisor` let ranks
outlive the death of another one.

When to start and end processes is decided in `runtime.supervisor.controller`. The frontend watches a group through
`group_watch`, and the package `shadow` copies its KV to another group.
"""
