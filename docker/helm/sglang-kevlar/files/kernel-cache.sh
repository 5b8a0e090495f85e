# Runs a command with compiled kernels on the pod's own disk, and exchanges snapshots of them through a shared volume.
# Compilers crash when several processes write one kernel to a network file system, even on one host.
#
# Arguments: the shared folder, the folder of this release's snapshots, and the command.
# Variables: SGLANG_CACHE_DIR, NODE_NAME and POD_NAME. No failure here keeps the command from running.
shared=$1 snapshots=$2 own=$2/$NODE_NAME.tar
shift 2
# These name a kernel by a hash of its source and target. Other files, such as the test of P2P access, are for one host.
portable="deep_gemm jit triton"

seed() {
  if [ -f "$own" ]; then
    tar -xf "$own"
  elif newest=$(ls -t "$snapshots"/*.tar 2>/dev/null | head -n 1) && [ -n "$newest" ]; then
    tar -xf "$newest" $portable
  else
    for name in $portable; do
      [ ! -d "$shared/$name" ] || cp -R "$shared/$name" . || return 1
    done
  fi
}

changed_since() {
  [ -n "$(find . -type f ! -name '.*' -newer "$1" | head -n 1)" ]
}

# A snapshot gets its name only if no compiler has written anything during the last interval and during the copy.
# FlashInfer's kernels are in a hidden folder.
publish() {
  mkdir -p "$snapshots" $portable && tar -cf "$own.$POD_NAME" --exclude=.polled --exclude=.published $(ls -A) &&
    ! changed_since .polled && mv "$own.$POD_NAME" "$own" && touch -r .polled .published
  rm -f "$own.$POD_NAME"
}

(
  cd "$SGLANG_CACHE_DIR" || exit
  if [ ! -f .published ]; then
    # A part of a kernel is worse than none.
    find . -mindepth 1 -delete
    seed || find . -mindepth 1 -delete
    touch .published
  fi
  while touch .polled && sleep 60; do
    if changed_since .published && ! changed_since .polled; then publish; fi
  done &
)
exec "$@"
