#!/bin/sh
# Stands in for Python under scripts/setup: appends each call to the file $CALLS, and succeeds.
#
# Under a name such as python3.12, it lets $REAL_PYTHON run code as that version. The one that $WITHOUT_VENV names cannot
# import ensurepip. With $DOWNLOAD_FAILS, scripts/install_python.py fails.
echo "$0 $*" >>"$CALLS"
name=${0##*/}
case "$name $1 ${2:-}" in
*" -m venv")
    mkdir -p "$3/bin"
    ln -s "$0" "$3/bin/python"
    ;;
*"/install_python.py "*)
    if [ -n "${DOWNLOAD_FAILS:-}" ]; then exit 1; fi
    mkdir -p "$3/bin"
    ln -s "$0" "$3/bin/python3"
    ;;
python3.*" -c "*)
    if [ "$name" = "${WITHOUT_VENV:-}" ]; then ensurepip=None; else ensurepip=sys; fi
    code="import sys; sys.version_info = (3, ${name#python3.}); sys.modules['ensurepip'] = $ensurepip; $2"
    shift 2
    exec "$REAL_PYTHON" -S -c "$code" "$@"
    ;;
esac
