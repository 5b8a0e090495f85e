"""Keeps the KV pool of a rank in memory that outlives the rank. The next rank takes the KV over where it lies.

Begin with `start`, which a rank calls when it makes its scheduler, and `kept`, whose methods the scheduler calls.

* What the memory has beside KV: `memory` is the file itself. `page_hashes` says what each page holds, `namespaces` of
  which weights and tenant that is, and `request_table` which pages a request has.
* Who writes it: on a CPU `rank` and `page_hashing`, on a GPU `device_pool`. `auxiliary_states` is for models that need
  more than KV.
* Who takes it over: the next rank, by `kept`, `paths` and `unplaced`.
* Who reads it meanwhile: other groups, by `neighbours` and `reading`, and the copiers of `shadow`.
"""
