"""The frontend process, which serves clients and migrates their requests when a worker group fails.

It runs SGLang's HTTP application, with several worker groups in place of one scheduler. Start reading in `main`, which
starts the process, and `tokenizer_manager`, which connects SGLang's code to ours. From there:

* `failover` adapts the package `core` to SGLang's messages. `output_processor` journals the groups' outputs, and
  `output_mixin` hands them to SGLang's code.
* `control_requests` sends flushes and other control requests to all groups.
* `middleware` tells clients about failures. `endpoints` and `admin_mixin` are for operators.
* `plugin` lists the hooks through which features join. This package imports no feature.
"""
