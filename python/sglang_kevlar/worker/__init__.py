"""The processes of a worker group (a model replica) that run SGLang: the ranks and the detokenizer.

Start with `scheduler`, the one subclass of SGLang's scheduler, and `interfaces`, the hooks through which features join
it. `resume` and `forced_decode` continue a request of a failed group. `intake` and `guarded_requests` reject input that
would crash the scheduler, and `poison_bisect` finds the request that has crashed it anyway. `streamed_text` turns
tokens into text that is the same across a failover. `rank` and `detokenizer` are the two processes.

The parent process of a group is in `runtime.supervisor`.
"""
