# One host. A server with two worker groups, each on a GPU of its own:
#
#   export SGLANG_KEVLAR_ADMIN_API_KEY=$(openssl rand -hex 32)
#   MODELS=/srv/models docker compose -f docker/compose.yaml --profile server up
#
# Or in the parts that may be on several hosts, each restarted by itself: a frontend without a GPU, and groups that join it:
#
#   python3 -m sglang_kevlar.cluster.keys >cluster.key && chmod 400 cluster.key && sudo chown 1000 cluster.key
#   MODELS=/srv/models CLUSTER_KEY=$PWD/cluster.key docker compose -f docker/compose.yaml --profile cluster up
#
# The model is $MODELS/model. Clients need SGLANG_KEVLAR_API_KEY if you set it. docs/getting-started/docker.md says more.
name: sglang-kevlar

x-process: &process
  image: ${IMAGE:-sglang-kevlar:0.6.0-sglang1.0}
  # Longer than --drain-timeout and the time to end the groups; the default is 10 s, and then SIGKILL.
  stop_grace_period: 100s
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  volumes:
    - ${MODELS:?the directory that contains model/}:/models:ro

x-keys: &keys
  SGLANG_KEVLAR_ADMIN_API_KEY: ${SGLANG_KEVLAR_ADMIN_API_KEY:?the key for admin routes, such as the output of openssl rand -hex 32}
  SGLANG_KEVLAR_API_KEY: ${SGLANG_KEVLAR_API_KEY:-}

services:
  server:
    <<: *process
    profiles: [server]
    command:
      - python3
      - -m
      - sglang_kevlar.launch_server
      - --drain-timeout=60
      - --model-path=/models/model
      - --host=0.0.0.0
      - --port=30000
      - --worker-groups=2
    environment: *keys
    ports: ["30000:30000"]
    # For torch and NCCL; the default is 64 MiB.
    shm_size: 8gb
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, device_ids: ["0", "1"], capabilities: [gpu]}

  frontend:
    <<: *process
    profiles: [cluster]
    command:
      - python3
      - -m
      - sglang_kevlar.launch_server
      - --drain-timeout=60
      - --model-path=/models/model
      - --host=0.0.0.0
      - --port=30000
      - --worker-groups=0
      - --listen=0.0.0.0:31000
      - --cluster-key-file=/run/secrets/cluster-key
    environment: *keys
    ports: ["30000:30000"]
    shm_size: 1gb
    secrets: [cluster-key]
    # Healthy when a group serves. Nothing waits for that: a group that finds no frontend tries again.

  group-a: &group
    <<: *process
    profiles: [cluster]
    command:
      - python3
      - -m
      - sglang_kevlar.launch_worker_group
      - --drain-timeout=60
      - --join=frontend:31000
      - --name=group-a
      - --host-label=group-a
      - --cluster-key-file=/run/secrets/cluster-key
    shm_size: 8gb
    secrets: [cluster-key]
    # A group has no HTTP: a frontend is asked whether it gets requests, with the clients' key.
    environment:
      SGLANG_KEVLAR_API_KEY: ${SGLANG_KEVLAR_API_KEY:-}
    healthcheck:
      test:
        - CMD
        - python3
        - -m
        - sglang_kevlar.cluster.serving
        - --frontend=http://frontend:30000
        - --name=group-a
      interval: 15s
      timeout: 10s
      start_period: 30m
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, device_ids: ["0"], capabilities: [gpu]}

  group-b:
    <<: *group
    command:
      - python3
      - -m
      - sglang_kevlar.launch_worker_group
      - --drain-timeout=60
      - --join=frontend:31000
      - --name=group-b
      - --host-label=group-b
      - --cluster-key-file=/run/secrets/cluster-key
    healthcheck:
      test:
        - CMD
        - python3
        - -m
        - sglang_kevlar.cluster.serving
        - --frontend=http://frontend:30000
        - --name=group-b
      interval: 15s
      timeout: 10s
      start_period: 30m
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, device_ids: ["1"], capabilities: [gpu]}

secrets:
  cluster-key:
    # Mounted as it is on the host: who may read it is decided there. --cluster-key-file refuses one that others may read.
    file: ${CLUSTER_KEY:-./cluster.key}
