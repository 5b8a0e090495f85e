"""Runs the .pth files of the given folder, and prints the types of the import hooks."""

import site
import sys

site.addsitedir(sys.argv[1])
print(*map(type, sys.meta_path))
