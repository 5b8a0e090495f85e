"""Answers Kubernetes' probes of a server in a fleet, while none of its replicas serves. Nothing here does I/O.

The pod should fail its readiness probe, to leave its Service, and pass its liveness probe, to keep its streams. Its
manifest was written for SGLang, and the two probes look alike. So their paths decide: if kubelet probes ``/health`` and
another path, then ``/health`` is taken for liveness. A path that is probed alone fails, because it may be readiness.
"""

from __future__ import annotations

from sglang_kevlar.http_common.probe_paths import FRONTEND_READY

USER_AGENT = b"kube-probe/"

HEALTH = "/health"
#: Manifests use these for readiness, beside a liveness probe of `HEALTH`.
_READINESS_PATHS = frozenset(
    {"/health_generate", "/v1/models", "/model_info", "/get_model_info", "/ready", "/readiness"}
)
#: These pass without a replica, so a manifest that probes one has been adapted.
_FRONTEND_PATHS = frozenset({FRONTEND_READY, "/liveness"})
#: Nobody takes these for liveness.
_NAMED_READINESS_PATHS = frozenset({"/ready", "/readiness"})
_REMEDY = f"Probe /ready for readiness, and {FRONTEND_READY} for liveness."


class KubeletProbes:
    """What kubelet has probed so far. A container's probes never change."""

    def __init__(self) -> None:
        self._paths: set[str] = set()
        #: Whether a readiness path was probed after `HEALTH`. An earlier probe proves nothing: it may have been the
        #: startup probe, which ends before the other two begin.
        self._has_separate_readiness = False

    def note(self, path: str) -> None:
        self._has_separate_readiness |= path in _READINESS_PATHS and HEALTH in self._paths
        if path == HEALTH or path in _READINESS_PATHS or path in _FRONTEND_PATHS:
            self._paths.add(path)

    def passes_without_replica(self, path: str, is_worth_waiting: bool) -> bool | None:
        """Whether a probe passes while no replica serves; None if its route decides.

        ``is_worth_waiting``: false once requests would no longer wait for the replica. The pod is then replaced.
        """
        if path == HEALTH:
            return self._has_separate_readiness and is_worth_waiting
        return False if path in _READINESS_PATHS else None

    def advice(self) -> str:
        """What the probes do wrong during a restart, and what to change; empty if nothing."""
        failing = self._paths - _FRONTEND_PATHS
        if not failing:
            return (
                "Kubernetes has probed no path that fails while no replica serves, so this pod stays in its Service "
                "during a restart. Give it a readiness probe of /ready."
            )
        may_be_liveness = failing - _NAMED_READINESS_PATHS
        if self._has_separate_readiness or self._paths & _FRONTEND_PATHS or not may_be_liveness:
            return ""
        return (
            f"Kubernetes probes only {' and '.join(sorted(failing))}, which fails while no replica serves. As a "
            "readiness probe, that takes this pod out of its Service. As a liveness probe, it kills the pod, with the "
            f"streams that wait for the restart. {_REMEDY}"
        )

    def guess(self) -> str:
        """Which probe is taken for which, if the paths' names do not say; otherwise empty."""
        guessed = (self._paths & _READINESS_PATHS) - _NAMED_READINESS_PATHS
        if not self._has_separate_readiness or not guessed or self._paths & _NAMED_READINESS_PATHS:
            return ""
        return (
            f"Taking Kubernetes' probe of {HEALTH} for liveness, and {' or '.join(sorted(guessed))} for readiness. If "
            f"it is the reverse, this pod stays in its Service during a restart, and is killed. {_REMEDY}"
        )
