"""Runs `callboard` with an etcd engine that takes a snapshot after a few commands. No flag sets that."""

from callboard.cli.main import main
from callboard.consensus.etcd_engine.options import EtcdOptions

if __name__ == "__main__":
    EtcdOptions.snapshot_commands = property(lambda _: 15, lambda *_: None)
    main()
