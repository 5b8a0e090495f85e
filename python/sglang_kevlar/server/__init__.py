"""The frontend process, which answers clients and moves their requests when a worker group is lost.

It runs SGLang's HTTP application, with several worker groups in place of one scheduler. Start reading in `main`, which
starts the process, and `tokenizer_manager`, which connects SGLang's code to ours. From there:

* `failover` acts when groups join or are lost. `connected_groups`, `emptied_groups`, `requests` and `outputs` share its
  work, and `answers` gives upstream's code what the groups send.
* `control_requests` keeps weights and adapters the same in all groups, with `replay`, `weight_transfers` and
  `rolling_weights`.
* `middleware` and `framing` tell clients about failures. `endpoints` and `page` are for operators.
* `kept` lets clients read on after they lost their connection, and `peers` does that across several frontends.

The decisions that need no I/O are in the package `control`. The package `group_watch` watches the groups, and `worker`
has the processes of a group.
"""
