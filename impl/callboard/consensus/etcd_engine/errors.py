"""Errors of calls to etcd, sorted by their meaning for the caller."""

from __future__ import annotations


class EtcdError(Exception):
    """Base of the client's errors.

    `may_have_run`: some attempt of the call may have taken effect in etcd, or may still do so.
    """

    def __init__(self, message: str, *, may_have_run: bool = False) -> None:
        super().__init__(message)
        self.may_have_run = may_have_run


class EtcdUnreachable(EtcdError):
    """No endpoint gave an answer in time."""


class EtcdRejected(EtcdError):
    """etcd answered that it does not do this (permission, password, size, space, unknown lease)."""


class HistoryCompacted(EtcdError):
    """The wanted revision is forgotten; read the present keys instead."""


class WrongEtcd(EtcdError):
    """An endpoint belongs to another etcd cluster than the others, or its data went back in time."""


class RevisionRollback(WrongEtcd):
    """etcd has lost writes that this replica has seen. Its data would issue versions and fences a second time."""

    def __init__(self, evidence: str) -> None:
        super().__init__(
            f"{evidence}: its data went back, perhaps to a backup. Stop all replicas, and restore a backup of "
            "callboard with empty data directories and a new --etcd-prefix"
        )
