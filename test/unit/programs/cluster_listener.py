"""A frontend's end of cluster connections, which prints its address and the outputs that it receives."""

from kevlar_testing.fakes.cluster_world import listening
from sglang_kevlar.cluster.sessions.link import Joined, OutputsMessage

with listening(None, lease=1.0) as (listener, heard):
    print(listener.address, flush=True)
    while True:
        heard.events.clear()
        listener.poll(0.02)
        for joined in heard.of(Joined):
            listener.requests(joined.session, 1, joined.session.encode())
        for output in heard.of(OutputsMessage):
            print(output.session, output.payload.decode(), flush=True)
