"""The persistent KV pool (``--keep-kv on``): plain KV stays in memory that outlives its rank, and is restored in place.

Start reading at `startup`, which a rank calls when it builds its scheduler, and at `pool`, which the scheduler calls.

* Layout: `memory` is the backing file. `page_hashes` records the content of each page, and `namespaces` its weights and
  tenant.
* Writers: `host_pool` on CPUs and `device_pool` on GPUs, both through `page_hashing`.
* Restore after a restart: `pool`, `page_paths` and `lazy_restore`.
"""
