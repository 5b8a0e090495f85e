"""A launcher's fake preparation, supervisor or frontend: logs its start, and runs the behavior of its role."""

import sys
from pathlib import Path

from kevlar_testing.fakes import behaviors
from kevlar_testing.fakes.child_behaviors import Child
from sglang_kevlar.runtime.processes.process import die_with_parent

die_with_parent()
directory, role, run_dir, group, launch_id = sys.argv[1:6]
child = Child(Path(directory), run_dir, group, launch_id)
child.log(role + group if role == "supervisor" else role)
behaviors.run(directory, role, child)
