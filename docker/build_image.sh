#!/bin/sh
# Build an image that is based on Debian. build_cpu.sh and build_router.sh call this, and list its settings.
#
#   docker/build_image.sh DOCKERFILE "TAG SUFFIX ..." [arguments of `build`]
set -eu

root=$(cd "$(dirname "$0")/.." && pwd)
version=$(sed -n 's/^__version__ = "\(.*\)"$/\1/p' "$root/python/sglang_kevlar/version.py")
name=sglang-kevlar:${version:?not found in python/sglang_kevlar/version.py}
dockerfile=$1 suffixes=$2
shift 2
for suffix in $suffixes; do set -- --tag "$name-$suffix" "$@"; done
for candidate in ${BUILDER:-docker podman buildah}; do
    # A client of Docker without a server builds nothing.
    if command -v "$candidate" >/dev/null && { [ "$candidate" != docker ] || docker info >/dev/null 2>&1; }; then
        builder=$candidate
        break
    fi
done
if [ -z "${builder:-}" ]; then
    echo "error: none of ${BUILDER:-docker, podman, buildah} is there (Debian: apt-get install buildah)" >&2
    exit 1
fi

if [ -n "${DEBOOTSTRAP:-}" ]; then
    base=localhost/debian:trixie-minbase
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    debootstrap --variant=minbase --include=ca-certificates trixie "$scratch/root" "$DEBOOTSTRAP"
    rm -rf "$scratch"/root/var/cache/apt/*.bin "$scratch"/root/var/cache/apt/archives/*.deb "$scratch"/root/var/lib/apt/lists/*
    container=$(buildah from scratch)
    buildah add --quiet "$container" "$scratch/root" / >/dev/null
    buildah commit --quiet --rm "$container" "$base" >/dev/null
    rm -rf "$scratch"
    set -- --build-arg "BASE=$base" "$@"
fi
if [ -n "${PIP_CONF:-}" ]; then set -- --secret "id=pip,src=$PIP_CONF" "$@"; fi
# Images in OCI's format have no health check.
if [ "$builder" != docker ]; then set -- --format docker "$@"; fi
"$builder" build --file "$root/docker/$dockerfile" --build-arg "KEVLAR_VERSION=$version" "$@" "$root"
