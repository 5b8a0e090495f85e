# The chart's siblings behind routers, for a tiny model on a CPU.
mode: siblings
model:
  path: /models/model
  existingClaim: kevlar-models
  # Incremental events have exact counts, which the clients check.
  args: [--dtype=float32, --max-total-tokens=20000, --sleep-on-idle, --incremental-streaming-output]
groups:
  replicas: 4
  # The nodes only pretend to have GPUs. As on a GPU, there is no warm standby.
  extraArgs: [--device=cpu, --next-epoch=off]
  resources: {requests: {cpu: 200m, memory: 1Gi}, limits: {memory: 3Gi}}
  # Shorter than the long responses, so a pod that does not hand them over loses them.
  podSpec: {terminationGracePeriodSeconds: 30}
router:
  resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 1Gi}}
