"""Errors raised by the etcd client."""


class EtcdError(Exception):
    """Base class for etcd client errors.

    Attributes:
        may_have_run: Whether any attempt may have taken effect in etcd, or still could.
    """

    def __init__(self, message: str, *, may_have_run: bool = False) -> None:
        super().__init__(message)
        self.may_have_run = may_have_run


class EtcdUnreachable(EtcdError):
    """No endpoint responded in time."""


class EtcdRejected(EtcdError):
    """etcd rejected the request because of permissions, credentials, size, quota or an unknown lease."""


class HistoryCompacted(EtcdError):
    """The requested revision was compacted. Read the current keys instead."""


class WrongEtcd(EtcdError):
    """An endpoint belongs to a different etcd cluster, or its data was rolled back."""


class RevisionRollback(WrongEtcd):
    """etcd lost writes that this replica has seen. Continuing would reissue versions and fencing tokens."""

    def __init__(self, evidence: str) -> None:
        super().__init__(
            f"{evidence}: its data was rolled back, perhaps to a backup. Stop all replicas and restore a backup of "
            "callboard with empty data directories and a new --etcd-prefix"
        )
