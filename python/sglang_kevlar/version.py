"""The single source of the version. Change it with ``scripts/project_version.py --set``, which updates image tags."""

__version__ = "0.6.0"
