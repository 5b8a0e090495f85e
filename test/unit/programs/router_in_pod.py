"""Runs the router with another folder for the service account: FOLDER [flags]."""

import sys
from pathlib import Path

from sglang_kevlar import launch_router
from sglang_kevlar.router.workers.discovery import kubernetes_api

kubernetes_api.ACCOUNT = Path(sys.argv[1])
sys.exit(launch_router.run(sys.argv[2:]))
