"""Persistent KV cache: a rank's KV pool lives in memory that outlives the rank, and its successor restores it in place.

Start reading at `startup`, which a rank calls when it builds its scheduler, and at `pool`, which the scheduler calls.

* Layout: `memory` is the backing file. `page_hashes` records the content of each page, `namespaces` its weights and
  tenant, and `request_table` the pages of each request.
* Writers: `host_pool` and `page_hashing` on CPUs, `device_pool` on GPUs. `auxiliary_states` covers models that need
  more than KV.
* Restore after a restart: `pool`, `page_paths` and `lazy_restore`.
* Concurrent readers: other groups (`peer_copy`, `reader`).
"""
