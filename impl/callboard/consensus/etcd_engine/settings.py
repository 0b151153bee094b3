"""Builds the etcd engine from its options."""

from typing import Any, override

from attrs import frozen

from callboard.consensus.etcd_engine.options import EtcdOptions
from callboard.consensus.interface import Engine, StateMachine


@frozen
class EtcdSettings(EtcdOptions):
    """Settings of the etcd engine."""

    @override
    def build(self, replica_id: str, state_machine: StateMachine, **_: Any) -> Engine:
        from callboard.consensus.etcd_engine.engine import EtcdEngine  # imports gRPC, which is slow

        return EtcdEngine(state_machine, replica_id=replica_id, settings=self)
