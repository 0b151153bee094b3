------------------------------- MODULE Snapshots ------------------------------
(* A follower compacts its log, or installs a leader's snapshot. Both take   *)
(* two durable writes: the snapshot file, then a journal that names it. The  *)
(* follower can crash or run out of file descriptors between them.           *)
(*                                                                           *)
(* ReplicatedLog shows that all leaders hold the committed entries, so here  *)
(* they are one fixed sequence. Any entry or snapshot may arrive at any      *)
(* time: messages are delayed, and leaders compact at different points.      *)
(*                                                                           *)
(* Not modelled: elections, unsynced entries, chunks and the encoding.       *)
(*                                                                           *)
(* In the code: _on_chunk in consensus/pysyncobj_engine/guards.py, and       *)
(* compact and install in core.py.                                           *)
EXTENDS Naturals, Sequences

CONSTANT MaxIndex

VARIABLES
  \* @owner: replica
  files,        \* durable: the snapshots, each [index, state]
  base,         \* durable: the index of the snapshot that the journal names
  entries,      \* durable: the journal's entries after that snapshot
  applied,      \* the index of the last applied entry
  state,        \* the state machine: the sequence of entries applied to it
  saved,        \* the new snapshot that the journal does not name yet, or Empty
  \* @owner: network
  acknowledged  \* the highest index that the follower has acknowledged

vars == <<files, base, entries, applied, state, saved, acknowledged>>

\* The committed entry at index i is the number i. Stale is an entry of a deposed leader.
Stale == 0
Committed(n) == [i \in 1..n |-> i]
Snapshot(i, s) == [index |-> i, state |-> s]
Empty == Snapshot(0, <<>>)

Last == base + Len(entries)
Holds(i) == i > base => (i <= Last /\ entries[i - base] = i)
Acknowledge(i) == acknowledged' = IF i > acknowledged THEN i ELSE acknowledged

Init ==
    /\ \E n \in 0..MaxIndex, k \in 0..MaxIndex : entries = [i \in 1..n |-> IF i <= k THEN i ELSE Stale]
    /\ files = {Empty} /\ base = 0
    /\ applied = 0 /\ state = <<>> /\ saved = Empty /\ acknowledged = 0

-----------------------------------------------------------------------------
\* @actor: replica
RecvAppend(i) ==
    /\ saved = Empty /\ Holds(i - 1)
    /\ entries' = IF Holds(i) THEN entries ELSE Append(SubSeq(entries, 1, i - 1 - base), i)
    /\ Acknowledge(i)
    /\ UNCHANGED <<files, base, applied, state, saved>>

\* @actor: replica
Apply ==
    /\ saved = Empty /\ applied < acknowledged /\ applied < Last
    /\ applied' = applied + 1
    /\ state' = Append(state, entries[applied' - base])
    /\ UNCHANGED <<files, base, entries, saved, acknowledged>>

Save(snapshot) == saved' = snapshot /\ files' = files \cup {snapshot}

\* @actor: replica
TakeSnapshot ==
    /\ saved = Empty /\ applied > base
    /\ Save(Snapshot(applied, state))
    /\ UNCHANGED <<base, entries, applied, state, acknowledged>>

\* @actor: replica
Compact ==
    /\ saved # Empty /\ saved.index <= applied
    /\ base' = saved.index /\ saved' = Empty
    /\ entries' = SubSeq(entries, saved.index - base + 1, Len(entries))
    /\ UNCHANGED <<files, applied, state, acknowledged>>

\* A follower that holds the snapshot's last entry keeps its log: it may have acknowledged later entries.
\* @actor: replica
RecvSnapshot(i) ==
    /\ saved = Empty
    /\ IF Holds(i)
       THEN Acknowledge(i) /\ UNCHANGED <<files, saved, state>>
       ELSE Save(Snapshot(i, Committed(i))) /\ UNCHANGED <<acknowledged, state>>
    /\ UNCHANGED <<base, entries, applied>>

\* The state machine changes only together with the journal, because of GiveUp.
\* @actor: replica
Install ==
    /\ saved.index > applied
    /\ base' = saved.index /\ entries' = <<>> /\ saved' = Empty
    /\ applied' = saved.index /\ state' = saved.state
    /\ Acknowledge(saved.index)
    /\ UNCHANGED files

\* No file descriptor is available for the new journal, so the replica continues with the old one.
\* @actor: replica
GiveUp ==
    /\ saved # Empty /\ saved' = Empty
    /\ UNCHANGED <<files, base, entries, applied, state, acknowledged>>

\* @actor: replica
RemoveOtherFiles ==
    /\ saved = Empty
    /\ files' = {f \in files : f.index = base}
    /\ UNCHANGED <<base, entries, applied, state, saved, acknowledged>>

\* @actor: environment
Restart ==
    /\ \E f \in files : f.index = base /\ state' = f.state
    /\ applied' = base /\ saved' = Empty
    /\ UNCHANGED <<files, base, entries, acknowledged>>

Next ==
    \/ \E i \in 1..MaxIndex : RecvAppend(i) \/ RecvSnapshot(i)
    \/ Apply \/ TakeSnapshot \/ Compact \/ Install \/ GiveUp \/ RemoveOtherFiles \/ Restart

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* Snapshots are invisible: the state is that of a replica that applied each entry once.
ReplicaAgreement == saved = Empty => state = Committed(applied)

\* A restart at any moment recovers every acknowledged entry, which ReplicatedLog relies on.
AcknowledgedSurvives ==
    /\ Snapshot(base, Committed(base)) \in files
    /\ \A i \in 1..acknowledged : Holds(i)
=============================================================================
