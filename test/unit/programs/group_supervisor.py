"""A real group supervisor with fake members. Arguments: run directory, warm start (0/1), fail fast (0/1)."""

import os
import sys
from functools import partial
from pathlib import Path

import msgspec

from kevlar_testing.fakes import behaviors
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.features.supervisor import plugins, recovery_methods
from sglang_kevlar.rank_reuse import reform_method
from sglang_kevlar.runtime.processes.process import die_with_parent
from sglang_kevlar.runtime.processes.status import StatusWriter
from sglang_kevlar.runtime.supervisor.main import Supervisor
from sglang_kevlar.runtime.supervisor.orders import Rendezvous

die_with_parent()
reform_method.LEAVE_TIMEOUT_S = 2.0
run_dir, warm, fail_fast = sys.argv[1], sys.argv[2] == "1", sys.argv[3] == "1"
behaviors.run(run_dir, "supervisor")
status = os.open(f"{run_dir}/status", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
paths = Paths(run_dir)
plan = msgspec.json.decode(Path(paths.plan).read_bytes(), type=LaunchPlan)
commands = {
    name: [sys.executable, "-m", "fake_member", run_dir, "0", name] for name in ("rank0", "rank1", "detokenizer")
}
sys.exit(
    Supervisor(
        paths,
        plan,
        0,
        commands,
        lambda: Rendezvous(port=1),
        fork_server=[sys.executable, "-m", "fake_template", run_dir] if warm else None,
        status=StatusWriter(status),
        exit_on_failed_start=fail_fast,
        plugins=plugins(plan),
        methods=partial(recovery_methods, plan),
    ).run()
)
