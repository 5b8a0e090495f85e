# SGLang-Kevlar on upstream's own image, for NVIDIA GPUs. From the repository's root:
#
#   version=$(scripts/project_version.py)
#   docker build -f docker/Dockerfile --build-arg KEVLAR_VERSION=$version -t sglang-kevlar:$version-sglang1.0 .
#
# With --target drop-in, tag it sglang-kevlar:$version-sglang1.0-drop-in.
# docs/getting-started/docker.md says how to run it, and why it is as it is.

# the SGLang release
ARG UPSTREAM=1.0.2
ARG BASE=lmsysorg/sglang:v${UPSTREAM}
# hadolint ignore=DL3006
FROM ${BASE} AS installed

# hadolint ignore=DL3002
USER 0

# -- as in Dockerfile.cpu from here on
COPY . /opt/sglang-kevlar
RUN /opt/sglang-kevlar/docker/install.sh /opt/sglang-kevlar

ARG UPSTREAM
# Only for the label, which cannot be read from a file. scripts/project_version.py prints the value.
ARG KEVLAR_VERSION=""
LABEL org.opencontainers.image.title="SGLang-Kevlar" \
      org.opencontainers.image.version="${KEVLAR_VERSION}" \
      org.opencontainers.image.licenses="Apache-2.0" \
      sglang.version="${UPSTREAM}"

# `--target drop-in`, for manifests and commands that were written for SGLang's image. Like that image, it runs as root,
# with root's home and the base's working directory, and has no health check.
FROM installed AS drop-in
ENV SGLANG_KEVLAR_REPLACE=auto

# The default target.
FROM installed AS server
# USER, for what asks for a name (torch's caches) under a uid that has none.
ENV HOME=/home/kevlar \
    USER=kevlar
WORKDIR /home/kevlar
USER 1000:0
EXPOSE 30000
# It drains until its responses end. Give the command --drain-timeout 60, and the container --stop-timeout 100.
STOPSIGNAL SIGTERM
# Where it is served elsewhere than on port 30000, SGLANG_KEVLAR_HEALTH_URL says so.
HEALTHCHECK --interval=15s --timeout=30s --start-period=30m --retries=3 \
    CMD ["python3", "-c", "import os, urllib.request as u; u.build_opener(u.ProxyHandler({})).open(os.environ.get('SGLANG_KEVLAR_HEALTH_URL') or 'http://127.0.0.1:30000/health', timeout=25)"]
