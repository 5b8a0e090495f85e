#!/bin/sh
# Build the CPU image with docker, podman or buildah, whichever is there.
#
#   docker/build_cpu.sh [arguments of `build`]        such as -t NAME, --build-arg BASE=..., --target drop-in
#
#   SGLANG_VERSION=...  a supported SGLang release instead of the default one
#   PIP_CONF=FILE       this configuration of pip while it is built, and not in the image
#   DEBOOTSTRAP=MIRROR  make the base image with debootstrap from this mirror of Debian (buildah, as root), for where no
#                       registry is reached
#   BUILDER=...         docker, podman or buildah
set -eu

here=$(dirname "$0")
default=$(sed -n 's/^ARG UPSTREAM=//p' "$here/Dockerfile.cpu")
sglang=${SGLANG_VERSION:-$default}
case " $* " in
*" --target drop-in "* | *" --target=drop-in "*) kind=cpu-drop-in ;;
*) kind=cpu ;;
esac
suffixes=sglang${sglang%.*}-$kind
if [ "$sglang" = "$default" ]; then suffixes="$kind $suffixes"; fi
exec "$here/build_image.sh" Dockerfile.cpu "$suffixes" --build-arg "UPSTREAM=$sglang" "$@"
