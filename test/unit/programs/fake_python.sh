#!/bin/sh
# Stands in for Python under scripts/setup: appends each call to the file $CALLS, and succeeds.
echo "$0 $*" >>"$CALLS"
if [ "$1 $2" = "-m venv" ]; then
    mkdir -p "$3/bin"
    ln -s "$0" "$3/bin/python"
fi
