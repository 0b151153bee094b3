"""Makes the turns of an activation atomic: savepoints, rollbacks and commits. Start with `transaction`.

The package implements `spec.model.turns.Actor`, which says the same with three fields:

    In the model     Here
    `savepoint`      `PersistentAttribute.latest`, and for reminders, messages and entries, `Committer.pending`
    `possible`       The stored record, alone or followed by the commits in flight
    `has_ended`      `Committer.is_broken`
    `own` changes    The attribute's objects, for the one writer (`writers`), and `Committer.drafts` (`staging`)
    `begin`          `Transaction.run`
    `save`           `Transaction._take`. If the method fails instead, `Writers.revoke` drops its changes
    `settle`         `Transaction._store`, which waits for the `Committer`

All of this assumes that only the writer changes the attribute's objects. `isolation` enforces that (see `checks`).
"""
