# The chart's server, for a tiny model on a CPU.
model:
  path: /models/model
  existingClaim: kevlar-models
  args: [--dtype=float32, --random-seed=7, --max-total-tokens=200000]
frontend:
  resources: {requests: {cpu: 100m, memory: 1Gi}, limits: null}
groups:
  # The nodes only pretend to have GPUs.
  extraArgs: [--device=cpu]
  resources: {requests: {cpu: 200m, memory: 1Gi}, limits: null}
