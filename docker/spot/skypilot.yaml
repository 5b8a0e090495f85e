# A worker group on a spot machine, which SkyPilot replaces: docs/guides/spot-instances.md has the command.
# The model has the name on the Hugging Face hub that the frontends were given. For a folder add file_mounts, and
# --volume to the last command.
envs:
  FRONTENDS: null
  IMAGE: registry.example.com/sglang-kevlar:TAG    # the image that you pushed
secrets:
  SGLANG_KEVLAR_CLUSTER_KEY: null
resources:
  infra: aws/us-east-1    # where the frontends are
  accelerators: H100:1
  use_spot: true
  disk_size: 256
  job_recovery:
    max_restarts_on_errors: 3    # the group exits with status 1 when every start fails (--give-up-after)
run: |
  docker run --gpus all --network host --shm-size 8g --no-healthcheck --env SGLANG_KEVLAR_CLUSTER_KEY "$IMAGE" \
    python3 -m sglang_kevlar.launch_worker_group --join "$FRONTENDS" --drain-timeout 60 --cloud-notices aws=http://169.254.169.254
