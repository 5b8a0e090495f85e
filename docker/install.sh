#!/bin/sh
# What both images are made by: put SGLang-Kevlar into an image that has SGLang. Run as root while it is built.
#
#   docker/install.sh SOURCES
#
# Ends with an error when this SGLang is not the one that SGLang-Kevlar was made for.
set -eu

sources=$1
PYTHONPATH="$sources/python${PYTHONPATH:+:$PYTHONPATH}" python3 -B -c 'from sglang_kevlar.upstream.releases import DEFAULT, is_too_old, release
if is_too_old():
    raise SystemExit(f"error: SGLang {release()} is too old; upgrade it: build with --build-arg UPSTREAM={DEFAULT}")'
# Ubuntu's and Debian's own Python otherwise refuse to be installed into; a container has only one use for it.
export PIP_BREAK_SYSTEM_PACKAGES=1 PIP_ROOT_USER_ACTION=ignore

# What it needs SGLang needs, too, but for httptools: it takes the versions that SGLang was installed with, or ends at the
# imports below.
python3 -m pip install --no-cache-dir --no-deps --no-build-isolation "$sources" httptools==0.9.0
cd /
# We override internals of uvicorn, so a version beyond our bound is replaced. One within it stays.
uvicorn=$(python3 -c 'import importlib.metadata
print(next(each for each in importlib.metadata.requires("sglang-kevlar") if each.startswith("uvicorn")))')
python3 -m pip install --no-cache-dir --no-deps "$uvicorn"
python3 -c 'import aiohttp, fastapi, httptools, jsonschema, msgspec, prometheus_client, psutil, uvicorn, uvloop, xxhash, yaml, zmq'
packages=$(python3 -c 'import pathlib, sglang_kevlar; print(pathlib.Path(sglang_kevlar.__file__).parents[1])')
upstream=$(python3 -c 'import importlib.util, pathlib
print(pathlib.Path(importlib.util.find_spec("sglang").origin).parents[1])')

# Every seam, flag and patch, in what is installed here; then the patches, on disk.
python3 "$sources/scripts/check_upstream.py" --installed
python3 -m sglang_kevlar.upstream.patches apply "$upstream"

# With SGLANG_KEVLAR_REPLACE, upstream's commands start our server. (Python runs those lines of such files that begin with
# "import", and takes others for directories.)
echo 'import sglang_kevlar.upstream.command as command; command.replace()' >"$packages/sglang_kevlar_command.pth"
python3 -c 'import sglang.launch_server'
python3 -m sglang_kevlar.launch_server --version

# SGLang's image has no bytecode, and the server's user cannot write any, so each start would compile thousands of modules.
# Some packages ship templates that are not valid Python.
python3 -c 'import compileall, os, sys
for folder in filter(os.path.isdir, {*sys.path, sys.argv[1]}):
    compileall.compile_dir(folder, quiet=2, workers=0)' "$upstream/sglang"

# FlashInfer creates links and lock files among its cubins, which belong to root if the base image has them as a package.
cubins=$(python3 -c 'import flashinfer_cubin; print(flashinfer_cubin.get_cubin_dir())' 2>/dev/null || true)
if [ -d "$cubins" ]; then
    find "$cubins" -name '*.lock' -delete
    find "$cubins" -type d -exec chmod 1777 {} +
fi

# Kubernetes' manifests and our own say `python`.
command -v python >/dev/null || ln -s "$(command -v python3)" /usr/local/bin/python
# The user, where upstream's image has none with this number. Its home, for caches, is anybody's, so that any uid will do.
if ! getent passwd 1000 >/dev/null; then echo 'kevlar:x:1000:0::/home/kevlar:/bin/sh' >>/etc/passwd; fi
mkdir -p /home/kevlar
chmod 1777 /home/kevlar
rm -rf "$sources"/python/*.egg-info "$sources/build" /tmp/* /root/.cache/pip
