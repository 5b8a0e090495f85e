"""A worker group's end of a cluster connection. Arguments: address, name, secret key, public key."""

import sys

from kevlar_testing.fakes.cluster_world import dialling
from sglang_kevlar.config.keys import ClusterKey

address, name, secret, public = sys.argv[1:]
key = ClusterKey(secret.encode(), public.encode()) if secret else None
with dialling(address, key, name) as (dialler, heard):
    while True:
        dialler.poll(0.02)
