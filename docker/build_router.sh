#!/bin/sh
# Build the router image with docker, podman or buildah, whichever is there.
#
#   docker/build_router.sh [arguments of `build`]     such as -t NAME, --build-arg BASE=...
#
# PIP_CONF, DEBOOTSTRAP and BUILDER apply as in build_cpu.sh.
exec "$(dirname "$0")/build_image.sh" Dockerfile.router router "$@"
