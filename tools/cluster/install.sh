#!/bin/sh
# Install what this folder needs into $KEVLAR_CLUSTER/tools: Kubernetes, Helm and etcd from conda-forge.
#
#   install.sh          for whole clusters, as root on Debian: also containerd, runc and iptables by apt-get
#   install.sh api      for an API server and Helm alone, as anybody
set -eu
tools=${KEVLAR_CLUSTER:-/var/tmp/kevlar-cluster}/tools
packages="kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4 etcd"
if [ "${1:-}" != api ]; then
    packages="$packages kubernetes-node=1.34 coredns cni-plugins"
    export DEBIAN_FRONTEND=noninteractive
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends \
        busybox-static conntrack containerd iproute2 iptables openssl runc util-linux
fi
# shellcheck disable=SC2086
micromamba create --yes --quiet --prefix "$tools" --channel conda-forge $packages
