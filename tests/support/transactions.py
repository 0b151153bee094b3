"""Checks the invariants in the docstring of `ActivationTransaction`."""

from __future__ import annotations

from callboard.host.runtime.context.transaction import ActivationTransaction
from callboard.host.runtime.runtime import Runtime
from harness.checkers.violation import PropertyViolation


def check_transactions(runtime: Runtime) -> None:
    """Check the transaction of each activation. The invariants hold even while turns and commits are in progress."""
    for activation in runtime.table:
        assert isinstance(activation.transaction, ActivationTransaction)
        check_transaction(activation.transaction)


def check_transaction(transaction: ActivationTransaction) -> None:
    """Check one transaction, even if its activation has ended."""
    activation = transaction._activation
    commit = transaction._unconfirmed
    if transaction._inherited_doubt and (commit or transaction._rolled_back or transaction._save_failed):
        problem = "committed before resolving the doubt that it inherited"
    elif transaction._version is None and (commit or transaction._unread or transaction._save_failed):
        problem = "used the store without learning its version"
    elif commit and activation.grant.fence and commit.expected_version != transaction._version:
        problem = f"has version {transaction._version}, but its unconfirmed commit expects {commit.expected_version}"
    elif transaction._unread and commit and commit.value is not None:
        problem = "replaces a state that it has not loaded"
    elif transaction._unread and activation.attribute is not None and activation.activated:
        problem = "is active without having loaded its persistent attribute"
    else:
        return
    raise PropertyViolation("TransactionInvariants", f"{activation.key} {problem}")
